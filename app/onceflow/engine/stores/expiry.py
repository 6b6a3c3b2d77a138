"""Rows that become due by a clock: one contract for partitions of tables and columnar aggregates.

Due rows lie before one store key, the *horizon* of a clock. So an epoch without anything due
finds that out with one look at the store, whatever number of keys there is. Each epoch deletes the
oldest rows up to a bound; the next ones go on, also after a restart or on another worker, because
the store's order is all they need. The changelog gets a tombstone per row; the store deletes one
range, so that the next search need not step over deleted rows.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, Protocol

import orjson

from onceflow.decisions.event_time.grace_period import judging_ms
from onceflow.decisions.event_time.watermarks import latest_known
from onceflow.environment import env
from onceflow.limits import EXPIRED_ROWS_PER_EPOCH

if TYPE_CHECKING:
    from onceflow.decisions.event_time.bounded_run import Dues
    from onceflow.engine.stores.epoch_seal import SealedRows
    from onceflow.state.task_store import TaskStore


class Clock(Enum):
    """The clock by which rows of a table are due."""

    TASK = "event time of all that the task reads"
    PARTITION = "the newest record that was written into the partition"
    WALL = "the time of day"


class ByClock:
    """A partition in which something becomes due by a clock."""

    __slots__ = ()

    expiry: Expiry

    @abstractmethod
    def judge_by(self, clock_ms: int | None) -> None:
        """Treat records as late for windows that are closed at a clock; None if it is unknown."""

    @abstractmethod
    def horizon(self, clock_ms: int | None) -> bytes:
        """Return the store key before which all rows are due at a clock."""

    @abstractmethod
    def waits_since(self, moment_ms: int) -> bool:
        """Return whether a stored row that began by this moment waits for the clock."""

    @abstractmethod
    def dues(self, moment_ms: int) -> Dues | None:
        """Return when the rows of records up to a moment are due; None if there are none."""

    def is_due(self, clock_ms: int | None) -> bool:
        """Return whether a stored row is due at a clock."""
        return self.expiry.has_before(self.horizon(clock_ms))

    def nothing_due(self, clock_ms: int | None) -> None:
        """Begin searches behind the horizon of a clock, because nothing is stored before it."""
        self.expiry.nothing_before(self.horizon(clock_ms))


class Clocked(Protocol):
    """A table or columnar aggregate, whose partitions may follow the clocks of their tasks."""

    name: str

    @property
    def partition_count(self) -> int:
        """Number of partitions of the changelog."""
        ...

    @property
    def follows_clock(self) -> bool:
        """Whether its rows become due by the clock of their task."""
        ...

    @property
    def parts(self) -> Mapping[int, ByClock]:
        """The partitions that are open here, by number."""
        ...

    def closes_windows(self) -> bool:
        """Return whether a callback or an output gets the due rows."""
        ...


_RANGE_ROWS_MIN = 16
"""Fewer rows are deleted one by one: a range delete slows reads a little until it is compacted."""


class ExpiredRows:
    """Store keys that an epoch deletes because their windows expired.

    Fields:
        keys: in ascending order.
        stop: end of the key range that holds nothing else, or b"" if there is no such range.
    """

    __slots__ = ("keys", "stop")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.stop = b""

    def clear(self) -> None:
        """Forget the keys."""
        self.keys.clear()
        self.stop = b""

    def add_to(self, rows: SealedRows, changelog_key: Callable[[bytes], bytes]) -> None:
        """Add their tombstones to an epoch's rows, and a range or single deletes for the store."""
        produced = rows.produced_values()
        rows.changelog_values = [*produced, *([None] * len(self.keys))]
        rows.changelog_keys = [*rows.changelog_keys, *map(changelog_key, self.keys)]
        if self.stop and len(self.keys) >= _RANGE_ROWS_MIN:
            rows.deleted_ranges.append((b"", self.stop))
        else:
            rows.store_keys = [*rows.store_keys, *self.keys]
            rows.values = [*rows.values, *([None] * len(self.keys))]


class Expiry:
    """Finds expired rows of one table partition.

    Fields:
        floor: no row is stored before this key, so searches begin here. Advanced by `settle`.
        backlog: whether the last search reached its bound, so that the next epoch must go on.
    """

    __slots__ = ("_found_up_to", "backlog", "floor", "store", "table")

    def __init__(self, store: TaskStore, table: str) -> None:
        self.store = store
        self.table = table
        self.floor = b""
        self.backlog = False
        self._found_up_to = b""

    def oldest(self, horizon: bytes) -> list[tuple[bytes, bytes]]:
        """Return the oldest rows before ``horizon``, up to a bound, for deletion.

        Rows that are written below ``floor`` must be deleted in the same epoch.
        """
        if horizon <= self.floor:
            self.backlog = False
            return []
        rows_max = env.limit("scanned_rows", EXPIRED_ROWS_PER_EPOCH)
        rows = list(islice(self.store.scan(self.table, self.floor or None, horizon), rows_max))
        self.backlog = len(rows) == rows_max
        self._found_up_to = rows[-1][0] + b"\x00" if self.backlog else horizon
        return rows

    def has_before(self, horizon: bytes) -> bool:
        """Return whether a row is stored before ``horizon``."""
        if horizon <= self.floor:
            return False
        return next(self.store.scan(self.table, self.floor or None, horizon), None) is not None

    def nothing_before(self, horizon: bytes) -> None:
        """Begin searches at ``horizon``: nothing is stored before it, and nothing will be."""
        self.floor = max(self.floor, horizon)

    def stop_at(self, store_key: bytes) -> None:
        """Leave the rows from this key on to the next epoch.

        The key may be that of a row that the epoch wrote, behind others that were not read yet.

        Example: an epoch has searched up to 12:00, and commits the clock 11:50. The next one writes
        a window that ends at 11:55. If searches began at 12:00 from now on, it would never close.
        """
        self._found_up_to = min(self._found_up_to, store_key)
        self.floor = min(self.floor, store_key)
        self.backlog = True

    def pass_on(self, store_key: bytes) -> None:
        """Begin searches at this key after the epoch's commit, which deletes all rows before it."""
        self._found_up_to = max(self._found_up_to, store_key)

    def find_again(self, store_key: bytes) -> None:
        """Let the next epoch find a row that was written where the last search has been."""
        if store_key < max(self.floor, self._found_up_to):
            self.stop_at(store_key)

    def settle(self) -> None:
        """Advance ``floor``, because the rows that were found are deleted."""
        self.floor = max(self.floor, self._found_up_to)

    def drop(self) -> None:
        """Search again, because the rows that were found are still there."""
        self.backlog = self.backlog or self._found_up_to > self.floor
        self._found_up_to = b""


class _Row(NamedTuple):
    """The row in which `StoredGrace` is kept, the last one in the store.

    The task's clock alone does not tell what a program with a shorter grace had closed, or one that
    read other topics.

    Fields:
        grace_ms: of the program that wrote it; only earlier versions need it.
        closed_ms: windows that ended by then are closed. None if none are.
    """

    grace_ms: int
    closed_ms: int | None = None


class StoredGrace:
    """Up to when windows are closed in one partition, for a program with one grace."""

    def __init__(self, store: TaskStore, table: str, store_key: bytes, grace_ms: int) -> None:
        self._store = store
        self._table = table
        self._key = store_key
        self._grace_ms = grace_ms
        self._closed_ms: int | None = None
        """The present epoch closes the windows that ended by then."""
        self._is_stored = False

    def _stored(self) -> _Row | None:
        row = self._store.get(self._table, self._key)
        return None if row is None else _Row(*orjson.loads(row))

    @cached_property
    def _closed_before_ms(self) -> int | None:
        """Windows that ended by then were closed when the program began; its clock closes more."""
        stored = self._stored()
        return None if stored is None else stored.closed_ms

    def judging_ms(self, clock_ms: int | None) -> int | None:
        """Return the clock by which records are late, when that of the task is ``clock_ms``."""
        return judging_ms(self._closed_before_ms, self._grace_ms, clock_ms)

    def closed(self, clock_ms: int) -> None:
        """Record that the epoch closes windows that are due at this clock."""
        self._closed_ms = clock_ms - self._grace_ms
        self._is_stored = False

    @property
    def is_new(self) -> bool:
        """Whether something was closed that may not be stored yet."""
        return self._closed_ms is not None and not self._is_stored

    def drop(self) -> None:
        """Forget what the epoch closed."""
        self._closed_ms = None

    def add_to(self, rows: SealedRows, changelog_key: bytes) -> None:
        """Add the row to an epoch's changes, unless it is stored already."""
        if self._is_stored:
            return
        stored = self._stored()
        known_ms = None if stored is None else stored.closed_ms
        row = _Row(self._grace_ms, latest_known(known_ms, self._closed_ms))
        self._is_stored = stored == row
        if not self._is_stored:
            rows.add(self._key, changelog_key, orjson.dumps([*row]))
