"""Detects that a sink's last snapshot is no ancestor of its table's current snapshot.

A rollback changes no table property. So each commit names its own snapshot in a property, and
records the sink's offsets in that snapshot's summary, which a rollback does take back:

    property <prefix>.snapshot        SNAPSHOT_ID:SEQUENCE_NUMBER:CHECKSUM, and :lost once known
    summary  <prefix>.offsets-before  JSON: {topic id: {partition: offset}}
    summary  <prefix>.offsets         the same, after the commit

Compaction keeps the ancestry. Expiry cuts it off, so a snapshot that is older than the oldest known
ancestor counts as lost only if a worker has marked it.

Workers of 0.6.0 label nothing, so their appends look like those of other writers. The checksum of
the offsets shows that such a worker has delivered since the named snapshot. Any later append that
was rolled back then counts as lost, unless earlier metadata shows that it changed no offset.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from onceflow.decisions.outbox_progress import Progress
from onceflow.sinks.iceberg.protocol import parse_progress
from onceflow.sinks.lost_rows import TargetLoss

if TYPE_CHECKING:
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot

type _Rows = dict[int, Progress]

_LOST: Final = ":lost"


class _Marker(NamedTuple):
    snapshot_id: int
    sequence_number: int
    checksum: int
    is_lost: bool = False

    def encode(self) -> str:
        return ":".join(map(str, self[:3])) + (_LOST if self.is_lost else "")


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
        if not (rows := self._read_progress({**table.properties, **changes})):
            return {}
        return {
            self._build_key("offsets-before"): _encode(self._read_progress(table.properties)),
            self._build_key("offsets"): _encode(rows),
        }

    def build_marker(
        self, table: TableMetadata, changes: Mapping[str, str | None], snapshot_id: int
    ) -> dict[str, str | None]:
        """Return the property that names the table's next snapshot, or None to remove it."""
        rows = self._read_progress({**table.properties, **changes})
        marker = _Marker(snapshot_id, table.next_sequence_number(), _checksum(rows))
        return {self._build_key("snapshot"): marker.encode() if rows else None}

    def build_loss_marker(self, table: TableMetadata) -> dict[str, str]:
        """Return the property that marks the missing snapshot as lost, unless it is marked."""
        if (missing := self._find_missing(table)) is None or missing.is_lost:
            return {}
        return {self._build_key("snapshot"): missing._replace(is_lost=True).encode()}

    def is_confirmed(self, table: TableMetadata) -> bool:
        """Return whether the listed snapshots prove that the table has the sink's last commit."""
        last = self._read_marker(table)
        has_marked = last is None or _is_ancestor(last.snapshot_id, _list_ancestors(table))
        return has_marked and not self._has_unlabelled_deliveries(table)

    def find_loss(
        self, table: TableMetadata, earlier: Iterable[TableMetadata]
    ) -> TargetLoss | None:
        """Return the loss, if any. ``earlier`` has the table's former versions, newest first."""
        if (missing := self._find_missing(table)) is None:
            return None
        ancestors, stored = _list_ancestors(table), self._read_progress(table.properties)
        base = next(filter(self._read_summary, ancestors), None)
        since = 0 if base is None else base.sequence_number or 0
        removed = [each for each in _list_removed(table) if (each.sequence_number or 0) > since]
        versions = None
        if any(each.snapshot_id == missing.snapshot_id for each in removed):
            versions = _read_versions_around(removed[0], table, earlier)
        if versions is None:
            kept = self._find_kept_progress(table, ancestors, stored)
        else:
            kept = self._trace_progress(versions, ancestors)
        if kept is not None:
            kept = {n: kept.get(n, at._replace(offset=0)) for n, at in stored.items()}
        if kept == stored:
            return None
        return TargetLoss(
            f"the snapshot {missing.snapshot_id} is no ancestor of the current snapshot, so the "
            "table was rolled back, or its catalog does not commit atomically",
            kept,
        )

    def _find_missing(self, table: TableMetadata) -> _Marker | None:
        """Return a snapshot that may have rows of the sink, and has left the table's ancestry."""
        last, ancestors = self._read_marker(table), _list_ancestors(table)
        if last is not None and not _is_ancestor(last.snapshot_id, ancestors):
            oldest = ancestors[-1].sequence_number or 0 if ancestors else 0
            if last.is_lost or oldest <= last.sequence_number:
                return last
        if self._has_unlabelled_deliveries(table):
            for each in filter(_has_appended_rows, reversed(_list_removed(table))):
                number = each.sequence_number or 0
                if last is None or number > last.sequence_number:
                    return _Marker(each.snapshot_id, number, checksum=0)
        return None

    def _has_unlabelled_deliveries(self, table: TableMetadata) -> bool:
        rows, last = self._read_progress(table.properties), self._read_marker(table)
        return bool(rows) and (last is None or last.checksum != _checksum(rows))

    def _trace_progress(
        self, versions: Sequence[TableMetadata], ancestors: Sequence[Snapshot]
    ) -> _Rows | None:
        """Return the progress as of the current snapshot, unless that has rows behind a gap."""
        kept = self._read_progress(versions[0].properties)
        for before, after in pairwise(versions):
            if _is_ancestor(after.current_snapshot_id, ancestors):
                old, new = (self._read_progress(each.properties) for each in (before, after))
                for number, at in new.items() - old.items():
                    start, end = (
                        rows[number].offset if number in rows else 0 for rows in (old, kept)
                    )
                    if end not in {start, at.offset}:  # Neither a delivery from there nor a resume.
                        return None
                    kept[number] = at
        return kept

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

    def _read_progress(self, properties: Mapping[str, str | None]) -> _Rows:
        present = {key: value for key, value in properties.items() if value is not None}
        rows = parse_progress(present).get((self.scope, self.sink), {})
        return {number: at for number, at in rows.items() if number >= 0}

    def _read_marker(self, table: TableMetadata) -> _Marker | None:
        value = table.properties.get(self._build_key("snapshot"))
        if value is None or not self._read_progress(table.properties):
            return None
        snapshot_id, sequence_number, checksum = map(int, value.removesuffix(_LOST).split(":"))
        return _Marker(snapshot_id, sequence_number, checksum, value.endswith(_LOST))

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


def _checksum(rows: _Rows) -> int:
    return zlib.crc32(_encode(rows).encode())


def _is_ancestor(snapshot_id: int | None, ancestors: Sequence[Snapshot]) -> bool:
    return snapshot_id is not None and any(
        snapshot_id in {each.snapshot_id, each.parent_snapshot_id} for each in ancestors
    )


def _list_removed(table: TableMetadata) -> list[Snapshot]:
    """Return the former snapshots of the main branch that a rollback has removed, oldest first."""
    ancestors = _list_ancestors(table)
    oldest = ancestors[-1].sequence_number or 0 if ancestors else 0
    ids = {each.snapshot_id for each in table.snapshot_log} - {e.snapshot_id for e in ancestors}
    found = [
        e for e in table.snapshots if e.snapshot_id in ids and (e.sequence_number or 0) >= oldest
    ]
    return sorted(found, key=lambda each: each.sequence_number or 0)


def _read_versions_around(
    first: Snapshot, table: TableMetadata, earlier: Iterable[TableMetadata]
) -> list[TableMetadata] | None:
    """Return all versions from the last one before ``first``, if that matched an ancestor."""
    ancestors, versions = _list_ancestors(table), [table]
    for each in earlier:
        versions.append(each.model_copy(update={"snapshots": [], "snapshot_log": []}))
        if each.next_sequence_number() <= (first.sequence_number or 0):
            return versions[::-1] if _is_ancestor(each.current_snapshot_id, ancestors) else None
    return None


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
