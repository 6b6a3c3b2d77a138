"""Commits data files and outbox offsets to a table exactly once, without a coordinator.

The offsets are table properties, which survive compaction and snapshot expiry. Iceberg has no
condition on properties, only on the current snapshot. Three rules make that a compare-and-set:

1. An offset changes only together with a new snapshot, even if that has no files.
2. A commit is valid only on the version of the table in which the offsets were compared. After a
   conflict they are compared again, because the winner may have been the very same commit.
3. Nothing that a sent commit refers to is deleted. It may take effect after a reported failure.

This module does not import pyiceberg, so that the simulation runs it too.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from onceflow.decisions.outbox_progress import Progress
from onceflow.environment import env
from onceflow.errors import DataAtRisk, ParticipantUnavailable
from onceflow.sinks.outbox import (
    OnRefused,
    OutboxRun,
    OutboxSink,
    ProgressChanges,
    ProgressMoved,
    RefusedMessage,
)
from onceflow.sinks.write_steps import SteppedSink, WriteSteps

_PROPERTY: Final = re.compile(r"onceflow\.(\w+)\.(\w+)\.(-?\d+)", re.ASCII)
_BACKOFF_S: Final = 0.05
_BACKOFF_S_MAX: Final = 2.0


class TableWarning(NamedTuple):
    """A problem of a table that does not prevent commits."""

    problem: str
    advice: str


class TableVersion(Protocol):
    """A table as it was when it was loaded."""

    @property
    def properties(self) -> Mapping[str, str]: ...

    @property
    def is_empty(self) -> bool: ...

    def find_warnings(self) -> Sequence[TableWarning]: ...

    def upload(self, messages: Sequence[bytes], steps: WriteSteps) -> Sequence[Any]:
        """Write outbox messages to new data files, or raise `RowsRefused` for one of them."""
        ...

    def try_commit(self, files: Sequence[Any], properties: Mapping[str, str | None]) -> bool:
        """Send one request for a snapshot on top of this version. Return False on a conflict.

        A property whose value is None is removed.
        """
        ...


def format_progress(scope: str, sink: str, rows: Mapping[int, Progress]) -> dict[str, str]:
    """Return the table properties that store a sink's progress."""
    return {f"onceflow.{scope}.{sink}.{n}": f"{at.topic_id}:{at.offset}" for n, at in rows.items()}


def parse_progress(properties: Mapping[str, str]) -> dict[tuple[str, str], dict[int, Progress]]:
    """Return the progress in a table's properties, by scope and sink name."""
    found: dict[tuple[str, str], dict[int, Progress]] = {}
    for key, value in properties.items():
        if match := _PROPERTY.fullmatch(key):
            topic_id, colon, offset = value.rpartition(":")
            if not (colon and offset.removeprefix("-").isdecimal()):
                raise DataAtRisk(
                    f"The Iceberg table property {key} is {value!r} instead of TOPIC_ID:OFFSET, so "
                    "it is unknown which rows the table has. No more rows will be written. Restore "
                    "the value from the table's last metadata file in which it is valid."
                )
            found.setdefault((match[1], match[2]), {})[int(match[3])] = Progress(
                topic_id, int(offset)
            )
    return found


class SnapshotSink(OutboxSink, SteppedSink):
    """An outbox sink whose transactions are the snapshots of a table."""

    on_error = OnRefused.STOP
    _timeout_s: float
    _scope = ""
    _staged: tuple[Sequence[Any], ProgressChanges] | None = None

    @abstractmethod
    def _load_table(self) -> TableVersion: ...

    def _get_progress(self, table: TableVersion) -> dict[int, Progress]:
        return parse_progress(table.properties).get((self._scope, self.name), {})

    def _load_and_compare(self, changes: ProgressChanges) -> TableVersion:
        table = self._load_table()
        stored = self._get_progress(table)
        for number, (expected, _) in changes.items():
            if stored.get(number) != expected:
                raise ProgressMoved(
                    f"The offset of partition {number} in {self.where} has changed."
                )
        return table

    def _commit_snapshot(
        self, files: Sequence[Any], changes: ProgressChanges, removed: Sequence[str] = ()
    ) -> None:
        rows = {number: new for number, (_, new) in changes.items()}
        properties = format_progress(self._scope, self.name, rows) | dict.fromkeys(removed)
        until_s, backoff_s = env.monotonic() + self._timeout_s / 4, _BACKOFF_S
        while env.monotonic() < until_s:
            table = self._load_and_compare(changes)
            if self.write_steps.run(partial(table.try_commit, files, properties)):
                return
            env.sleep(env.uniform(0, backoff_s))
            backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
        raise ParticipantUnavailable(
            f"Commits to {self.where} keep conflicting with other writers. If this "
            "recurs, raise commit_interval."
        )

    def progress(self) -> Mapping[int, Progress]:
        return self._get_progress(self._load_table())

    def read_all_progress(self) -> Mapping[tuple[str, str], Mapping[int, Progress]]:
        return parse_progress(self._load_table().properties)

    def find_table_warnings(self) -> Sequence[TableWarning]:
        """Return what ``onceflow check`` reports about the table of the open sink."""
        return self._load_table().find_warnings()

    def is_target_empty(self) -> bool:
        return self._load_table().is_empty

    def write(self, runs: Sequence[OutboxRun]) -> None:
        self._staged = None
        self.write_steps.begin_write()
        changes = {
            run.number: (
                None if run.expected is None else Progress(run.topic_id, run.expected),
                Progress(run.topic_id, run.next_offset),
            )
            for run in runs
        }
        table = self._load_and_compare(changes)
        messages = [each for run in runs for each in run.messages]
        self._staged = table.upload(messages, self.write_steps), changes

    def commit(self) -> None:
        staged, self._staged = self._staged, None
        if staged is None:
            raise ParticipantUnavailable(f"No write to {self.where} is waiting for its commit.")
        self._commit_snapshot(*staged)

    def replace_progress(self, number: int, expected: Progress | None, new: Progress) -> bool:
        return self.replace_many_progress({number: (expected, new)})

    def replace_many_progress(self, changes: ProgressChanges) -> bool:
        with suppress(ProgressMoved):
            self._commit_snapshot([], changes)
        return True

    def delete_bookkeeping(self) -> bool:
        if stored := format_progress(self._scope, self.name, self.progress()):
            self._commit_snapshot([], {}, removed=[*stored])
        return True

    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        del numbers
        return []

    def told(self, messages: Sequence[RefusedMessage]) -> None:
        del messages

    def close(self) -> None:
        self._staged = None
