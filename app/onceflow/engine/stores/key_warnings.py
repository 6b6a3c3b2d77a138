"""Warns if reads and writes of a table use different keys or partitions, so that values seem lost.

- Records of several partitions write one key, such as ``totals["all"]``: each partition has a value
  of its own, which counts only a part of the records (`SplitKeys`).
- A record looks up a key whose row is in another partition, which it does not see (`StrayReads`).
- An agent goes through a table and gets a part of its rows (`StrayReads`).
- The producer of a topic puts keys where neither Java's nor ours does, so that what belongs
  together lies in two partitions (`warn_of_placement`).
- A program has keys of another type than the stored rows: without a ``key_type`` a topic has keys
  of bytes, with one they are text or numbers (`warn_of_changed_keys`).

Only the first such key or reading of a table is logged. Look-ups take no longer: keys that were not
found leave a cell behind, and the latest of these are searched for after the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.stores.table_partition import ABSENT, TablePartition
from onceflow.kafka.partitioner import partition_for, partitions_for
from onceflow.kafka.records import Run
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.schemas.registered_schema import without_prefix
from onceflow.state.keys import GRACE_KEY, record_key, to_changelog
from onceflow.state.set_rows import BYTES_SHOWN

log = EventLogger(__name__)

_OF_EACH_PARTITION = to_changelog(GRACE_KEY)


class SplitKeys:
    """Watches one table until a key was logged."""

    def __init__(self, table: str) -> None:
        self._table = table
        self._writers: dict[bytes, int] | None = {}

    def watch(
        self, sealed: Mapping[int, SealedRows], text_of: Callable[[bytes], bytes] = bytes
    ) -> None:
        """Check the rows that an epoch changes, by partition."""
        writers = self._writers
        if writers is None:
            return
        if len(writers) > WATCHED_KEYS_MAX:
            writers.clear()
        for number, rows in sealed.items():
            for key, value in zip(rows.changelog_keys, rows.produced_values(), strict=True):
                if value is None:
                    writers.pop(key, None)
                elif writers.setdefault(key, number) != number and key != _OF_EACH_PARTITION:
                    self._tell(text_of(key), writers[key], number)
                    return

    def _tell(self, key: bytes, first: int, second: int) -> None:
        self._writers = None
        log.warning(
            LogEvent.TABLE_KEY_SPLIT,
            table=self._table,
            key=key.decode(errors="backslashreplace"),
            partitions=[first, second],
            meaning="records from several partitions write this key, and each partition keeps its "
            "own value, so no partition has the total over all records",
            action="route all records for a key to one partition: repartition the stream with "
            "group_by() on the table's key, or use a source topic with one partition. Then give "
            "the table a new name, because the existing values are not merged. See "
            "app/docs/repartitioning.md",
        )


OTHER_PRODUCER: Final = (
    "configure the topic's producer with partitioner=murmur2_random, which is not the default in "
    "librdkafka (Python, Go, C#, Node)"
)

_ON_PURPOSE: Final = (
    ". If the producer chooses partitions itself, or partitions were added after these records "
    "were written, repartition the stream with group_by()"
)

KEYS_PLACED: Final = 64
"""With two partitions, so many keys lie right by chance once in 10^19 topics."""


def belongs_elsewhere(run: Run, count: int, first: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield the records of a run whose keys belong to other ones of a topic's partitions.

    Where keys name a schema, it may count or not, as producers differ in this.

    Yields:
        the index of the record in the run, and its partition.
    """
    keyed = [(index, key) for index, key in enumerate(run.keys[:first]) if key is not None]
    chosen = partitions_for([key for _, key in keyed], count)
    for (index, key), number in zip(keyed, chosen, strict=True):
        if number != run.number and partition_for(without_prefix(key), count) != run.number:
            yield index, number


def misplaced(run: Run, count: int) -> tuple[str, int] | None:
    """Return a key that belongs to another of a topic's ``count`` partitions, and to which one."""
    for index, chosen in belongs_elsewhere(run, count, KEYS_PLACED):
        return (run.keys[index] or b"").decode(errors="backslashreplace"), chosen
    return None


def warn_of_placement(run: Run, count: int) -> None:
    """Look at the first records of a topic that are processed with state."""
    found = misplaced(run, count)
    if found is not None:
        key, belongs_to = found
        log.warning(
            LogEvent.RECORD_KEY_ELSEWHERE,
            topic=run.topic,
            key=key,
            partition=run.number,
            belongs_to=belongs_to,
            meaning="joins, tables that follow a topic and records sent by onceflow place this "
            "key in the partition belongs_to, so they will not match these records",
            action=OTHER_PRODUCER + _ON_PURPOSE,
        )


_SEARCHES_MAX: Final = 64
"""Reads of stores per table and epoch; each takes some microseconds."""

_CELLS_MAX: Final = 8
"""Cells per partition and epoch that are checked for keys that were not found."""

_ROWS_COMPARED: Final = 16
"""So many rows lie where their keys put them by chance only once in 65,000 tables."""

_OTHER_KEY: Final = (
    "use app.GlobalTable, which replicates all entries to every worker, or repartition the stream "
    "with group_by() on the key that is looked up"
)


class StrayReads:
    """Watches one table until a reading that lacks rows of other partitions was logged."""

    def __init__(self) -> None:
        self._is_told = self._is_partial_told = False
        self._is_keyed_by_records = True
        """Whether rows lie where their keys put records, as far as it is known."""
        self._seen: dict[int, int] = {}
        """How many cells each partition had when they were looked at."""

    def goes_through(self, part: TablePartition, count: int) -> None:
        """Note that an agent reads all rows of its partition, of ``count``."""
        if self._is_partial_told or count == 1:
            return
        self._is_partial_told = True
        log.warning(
            LogEvent.TABLE_ROWS_ELSEWHERE,
            table=part.codec.name,
            partition=part.number,
            partitions=count,
            meaning="an agent that iterates over a table sees only the entries in the partition "
            "of its current record, so a ranking, total or length omits the other partitions",
            action="none if you want a result per partition. To see all entries, use "
            "app.GlobalTable or a table with one partition. An @app.timer or a web view sees all "
            "partitions that the worker owns",
        )

    def look(
        self,
        parts: Mapping[int, TablePartition],
        count: int,
        missed: Callable[[Any], Iterable[bytes]] | None = None,
    ) -> None:
        """Search other partitions for keys that a committed epoch has not found.

        Args:
            parts: the table's partitions here, just before their changes are settled.
            count: how many partitions the table has.
            missed: returns the store keys that were looked up in vain in a partition; None takes
                them from its cells.
        """
        if self._is_told:
            return
        of_part = missed or self._latest
        keys = ((part, key) for part in parts.values() for key in of_part(part))
        unfound: tuple[TablePartition, bytes] | None = None
        for part, store_key in islice(keys, _SEARCHES_MAX // max(1, len(parts)) + 1):
            for number, other in parts.items():
                if other is not part and other.store.get(part.codec.name, store_key) is not None:
                    self._tell(count, part, _key_in(part, store_key), number)
                    return
            unfound = part, store_key
        if unfound is not None and self._is_keyed_by_records:
            self._look_at_workers(parts, count, *unfound)

    def _latest(self, part: TablePartition) -> Iterator[bytes]:
        """Yield the keys of new cells that were looked up in vain; of many only the latest."""
        count, seen = len(part.by_store_key), self._seen.get(part.number, 0)
        self._seen[part.number] = count
        new = count - seen if count >= seen else count
        for cell in islice(reversed(part.by_store_key.values()), min(new, _CELLS_MAX)):
            if cell.fresh and cell.value is ABSENT and not cell.dirty:
                yield cell.store_key

    def _look_at_workers(
        self,
        parts: Mapping[int, TablePartition],
        count: int,
        part: TablePartition,
        store_key: bytes,
    ) -> None:
        """Log a key whose row, if there is one, is on another worker."""
        key = _key_in(part, store_key)
        chosen = partition_for(key, count)
        if chosen is None or chosen in parts:
            return
        rows = list(islice(part.store.scan(part.codec.name, part.rows_from), _ROWS_COMPARED))
        if len(rows) < _ROWS_COMPARED:
            return
        places = {partition_for(_key_in(part, each), count) for each, _ in rows}
        self._is_keyed_by_records = places == {part.number}
        if self._is_keyed_by_records:
            self._tell(count, part, key, chosen)

    def _tell(self, count: int, part: TablePartition, key: bytes, found: int) -> None:
        self._is_told = True
        is_chosen = partition_for(key, count) == part.number
        log.warning(
            LogEvent.TABLE_KEY_ELSEWHERE,
            table=part.codec.name,
            key=key.decode(errors="backslashreplace"),
            partition=part.number,
            row_in_partition=found,
            meaning="an agent sees only the entries in the partition of its current record, so "
            "the lookup did not find this key",
            action=OTHER_PRODUCER if is_chosen else _OTHER_KEY,
        )


def _key_in(part: TablePartition, store_key: bytes) -> bytes:
    """Return the key in a store key as records have it."""
    return record_key(store_key[len(part.rows_from or b"") :])


_TEXT, _BEHIND_TEXT = b'"', b"#"
"""The beginning of text as JSON, and a key that sorts after all text."""

_COMPOSED: Final = (b"[", b"{", b"null")
"""Beginnings of keys that no topic has: a program uses them on purpose, or they are notes."""


def warn_of_changed_keys(part: TablePartition, rows: SealedRows, bounds_bytes: int) -> bool:
    """Compare the first rows that a program writes into a partition with those that are stored.

    Returns:
        whether it has warned.
    """
    table, store = part.codec.name, part.store
    before_notes = GRACE_KEY[:-1] if bounds_bytes else None
    found = [store.first_key(table), store.last_key(table, before_notes)]
    if not bounds_bytes:
        found += islice(store.scan_keys(table, _TEXT, _BEHIND_TEXT), 1)
    stored = _by_type([each[bounds_bytes:] for each in found if each is not None])
    pairs = zip(rows.store_keys, rows.values, strict=True)
    written = _by_type([key[bounds_bytes:] for key, row in pairs if row is not None])
    if len(stored) != 1 or len(written) != 1 or stored.keys() == written.keys():
        return False
    [before], [now] = stored.values(), written.values()
    log.warning(
        LogEvent.TABLE_KEYS_CHANGED,
        table=table,
        stored=before.decode(errors="backslashreplace"),
        written=now.decode(errors="backslashreplace"),
        meaning="the stored keys have a different type than the keys that the application now "
        "writes, so existing values are not found and new entries are created",
        action="restore the topic's previous key_type, or convert the key before using it, as in "
        "totals[key.encode()]. To start with an empty table, give it a new name",
    )
    return True


def _by_type(keys: list[bytes]) -> dict[bool, bytes]:
    """Return a key that is text, and one that is not, as far as there are any."""
    return {
        key.startswith(_TEXT) and not key.startswith(BYTES_SHOWN): key
        for key in keys
        if not key.startswith(_COMPOSED)
    }
