"""Detects that a sink's last snapshot is no ancestor of its table's current snapshot.

A rollback changes no table property. So each commit names its own snapshot in a property, and
records the sink's offsets in that snapshot's summary, which a rollback does take back:

    property <prefix>.snapshot        SNAPSHOT_ID:SEQUENCE_NUMBER, and :lost once that is known
    summary  <prefix>.offsets-before  JSON: {topic id: {partition: offset}}
    summary  <prefix>.offsets         the same, after the commit

Compaction keeps the ancestry. Expiry cuts it off, so a snapshot that is older than the oldest known
ancestor counts as lost only if a worker has marked it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec

from onceflow.decisions.outbox_progress import Progress
from onceflow.sinks.iceberg.protocol import parse_progress
from onceflow.sinks.lost_rows import TargetLoss

if TYPE_CHECKING:
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot

type _Rows = dict[int, Progress]

_LOST: Final = ":lost"


@dataclass(frozen=True, slots=True)
class SnapshotLineage:
    """Labels the snapshots of one sink, and finds them in a table's history."""

    scope: str
    sink: str

    def _build_key(self, name: str) -> str:
        return f"onceflow.{self.scope}.{self.sink}.{name}"

    def build_summary(
        self, table: TableMetadata, changes: Mapping[str, str | None]
    ) -> dict[str, str]:
        """Return the summary entries of a commit that changes these table properties."""
        after = {key: value for key, value in {**table.properties, **changes}.items() if value}
        if not (rows := self._read_progress(after)):
            return {}
        return {
            self._build_key("offsets-before"): _encode(self._read_progress(table.properties)),
            self._build_key("offsets"): _encode(rows),
        }

    def build_marker(self, table: TableMetadata, snapshot_id: int | None) -> dict[str, str | None]:
        """Return the property that names the table's next snapshot, or None to remove it."""
        value = None if snapshot_id is None else f"{snapshot_id}:{table.next_sequence_number()}"
        return {self._build_key("snapshot"): value}

    def build_loss_marker(self, table: TableMetadata) -> dict[str, str]:
        """Return the property that marks the last snapshot as lost, unless it is marked."""
        key = self._build_key("snapshot")
        return {} if table.properties[key].endswith(_LOST) else {key: table.properties[key] + _LOST}

    def is_confirmed(self, table: TableMetadata) -> bool:
        """Return whether the listed snapshots prove that the table has the sink's last commit."""
        last = self._read_marker(table)
        return last is None or any(
            last[0] in {each.snapshot_id, each.parent_snapshot_id}
            for each in _list_ancestors(table)
        )

    def find_loss(self, table: TableMetadata) -> TargetLoss | None:
        if (last := self._read_marker(table)) is None or self.is_confirmed(table):
            return None
        snapshot_id, sequence_number = last
        ancestors = _list_ancestors(table)
        is_expired = ancestors and (ancestors[-1].sequence_number or 0) > sequence_number
        if is_expired and self.build_loss_marker(table):
            return None
        stored = self._read_progress(table.properties)
        kept = self._find_kept_progress(table, ancestors, stored)
        if kept is not None:
            kept = {n: kept.get(n, at._replace(offset=0)) for n, at in stored.items()}
        if kept == stored:
            return None
        return TargetLoss(
            f"its snapshot {snapshot_id} is no ancestor of the current snapshot, so the table was "
            "rolled back, or its catalog does not commit atomically",
            kept,
        )

    def _find_kept_progress(
        self, table: TableMetadata, ancestors: Sequence[Snapshot], stored: _Rows
    ) -> _Rows | None:
        """Return the progress as of the current snapshot, unless the history leaves it open."""
        newer = [*takewhile(lambda each: self._read_summary(each) is None, ancestors)]
        base = ancestors[len(newer)] if len(newer) < len(ancestors) else None
        kept = None if base is None else self._read_summary(base)
        if kept is not None and not any(map(_has_appended_rows, newer)):
            return kept
        # An append without a label is either another writer's, or that of an older worker of this
        # sink. The labels of the lost snapshots show whether the offsets have changed with it.
        since = 0 if base is None else base.sequence_number or 0
        later = [each for each in table.snapshots if (each.sequence_number or 0) > since]
        lost = sorted(filter(self._read_summary, later), key=lambda e: e.sequence_number or 0)
        if not lost or self._read_summary(lost[-1]) != stored:
            return None
        before = self._read_summary(lost[0], "offsets-before")
        is_adjacent = lost[0].parent_snapshot_id in {each.snapshot_id for each in ancestors}
        return before if is_adjacent or before == kept else None

    def _read_progress(self, properties: Mapping[str, str]) -> _Rows:
        rows = parse_progress(properties).get((self.scope, self.sink), {})
        return {number: at for number, at in rows.items() if number >= 0}

    def _read_marker(self, table: TableMetadata) -> tuple[int, int] | None:
        value = table.properties.get(self._build_key("snapshot"))
        if value is None or not self._read_progress(table.properties):
            return None
        snapshot_id, _, sequence_number = value.removesuffix(_LOST).partition(":")
        return int(snapshot_id), int(sequence_number)

    def _read_summary(self, snapshot: Snapshot, name: str = "offsets") -> _Rows | None:
        if snapshot.summary is None or (text := snapshot.summary[self._build_key(name)]) is None:
            return None
        topics = msgspec.json.decode(text, type=dict[str, dict[int, int]])
        return {n: Progress(topic, at) for topic, each in topics.items() for n, at in each.items()}


def _encode(rows: _Rows) -> str:
    topics: dict[str, dict[int, int]] = {}
    for number, at in sorted(rows.items()):
        topics.setdefault(at.topic_id, {})[number] = at.offset
    return msgspec.json.encode(topics).decode()


def _list_ancestors(table: TableMetadata) -> list[Snapshot]:
    """Return the current snapshot and its known ancestors, newest first."""
    others: dict[int | None, Snapshot] = {each.snapshot_id: each for each in table.snapshots}
    found: list[Snapshot] = []
    parent = table.current_snapshot_id
    while ancestor := others.pop(parent, None):
        found.append(ancestor)
        parent = ancestor.parent_snapshot_id
    return found


def _has_appended_rows(snapshot: Snapshot) -> bool:
    if (summary := snapshot.summary) is None or summary.operation.value != "append":
        return False
    return summary["added-records"] not in {None, "0"}
