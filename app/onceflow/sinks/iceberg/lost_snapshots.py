"""Detects appends that are no longer ancestors of a table's current snapshot.

Compaction keeps the ancestry. Expiry cuts it off, and a REST catalog sends it only in response to a
commit, so a snapshot that is older than the oldest known ancestor never counts as lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import Diagnostic
from onceflow.sinks.advice import describe_target

if TYPE_CHECKING:
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot


class LostSnapshotDetector:
    """Checks the snapshot log, and the sink's last append, which a faulty catalog may not list."""

    def __init__(self) -> None:
        self._delivered: Snapshot | None = None
        self._offsets: Mapping[str, str | None] = {}

    def check_load(self, table: TableMetadata) -> Diagnostic | None:
        if self._offsets.items().isdisjoint(table.properties.items()):
            self._delivered = None  # Rows that are lost with their offsets are delivered again.
        return self._find_loss(table)

    def check_commit(
        self, table: TableMetadata, offsets: Mapping[str, str | None]
    ) -> Diagnostic | None:
        advice = self._find_loss(table)
        self._offsets = offsets
        if (snapshot := table.current_snapshot()) and _has_appended_rows(snapshot):
            self._delivered = snapshot
        return advice

    def _find_loss(self, table: TableMetadata) -> Diagnostic | None:
        others: dict[int | None, Snapshot] = {each.snapshot_id: each for each in table.snapshots}
        appended = [each.snapshot_id for each in table.snapshot_log]
        if self._delivered is not None:
            others.setdefault(self._delivered.snapshot_id, self._delivered)
            appended.append(self._delivered.snapshot_id)
        parent, oldest = table.current_snapshot_id, 0
        while ancestor := others.pop(parent, None):
            parent, oldest = ancestor.parent_snapshot_id, ancestor.sequence_number or 0
        for each in filter(None, map(others.get, reversed(appended))):
            if (each.sequence_number or 0) >= oldest and _has_appended_rows(each):
                return describe_target(
                    DiagnosticKind.ICEBERG_SNAPSHOT_LOST,
                    f"snapshot {each.snapshot_id} appended rows, but is no ancestor of the current "
                    "snapshot: the table was rolled back, or its catalog does not commit "
                    "atomically. Workers do not deliver such rows again",
                )
        return None


def _has_appended_rows(snapshot: Snapshot) -> bool:
    if (summary := snapshot.summary) is None or summary.operation.value != "append":
        return False
    return summary["added-records"] not in {None, "0"}
