"""A simulated lake table, to which the real commit protocol of the Iceberg sink writes.

Like a real catalog, it knows nothing of offsets: it accepts any commit on the current snapshot. A
commit can take effect after its client was told of a failure, or of a conflict.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from onceflow.errors import ParticipantUnavailable
from onceflow.simulation.sinks import SimulatedDatabase, _DatabaseRequest
from onceflow.sinks.iceberg.protocol import SnapshotSink, format_progress, parse_progress
from onceflow.sinks.merging import MergingSink
from onceflow.sinks.missing_target import MissingTargetError
from onceflow.sinks.outbox import BatchPolicy
from onceflow.sinks.sql_outbox import decode_outbox_message, encode_outbox_messages


class SimulatedLake(SimulatedDatabase):
    """A table with snapshots. ``mishap_share`` of the commits meet a fault of the catalog."""

    def __init__(self, scheduler, policy: BatchPolicy, mishap_share: float = 0.3) -> None:
        super().__init__(scheduler, "outbox")
        self.policy, self.mishap_share = policy, mishap_share
        self.snapshot_id, self.exists = 0, True
        self.table_partitions, self.uploads = 2, 0
        self.commit_sizes: list[int] = []

    def sink(self, delivery: str = "outbox", name: str | None = None) -> LakeSink:
        return LakeSink(self, name or delivery)

    def lose_last_commits(self, count: int) -> list:
        self.snapshot_id += 1
        return super().lose_last_commits(count)

    def create(self) -> None:
        self.exists = True

    def load(self) -> LakeVersion:
        properties = {}
        for (scope, name), tables in self._tables.items():
            properties |= format_progress(scope, name, tables.progress)
        return LakeVersion(self, self.snapshot_id, properties, is_empty=not self.rows)

    def commit(self, base_id: int, rows: list, properties: dict) -> bool:
        def apply() -> bool:
            if base_id != self.snapshot_id:
                self.count_path("lake_conflict")
                return False
            merged = self.load().properties | properties
            stored = parse_progress({key: value for key, value in merged.items() if value})
            for key, tables in self._tables.items():
                tables.progress = stored.get(key, {})
            self.rows += rows
            self.commit_sizes += [len(rows)] if rows else []
            self.snapshot_id += 1
            self.count_path(f"lake_commit.{mishap}")
            return True

        random, request = self._random, _DatabaseRequest(apply, can_be_late=True)
        has_mishap = random.random() < self.mishap_share
        mishap = random.choice(("late", "late", "repeated", "compacted")) if has_mishap else "plain"
        if mishap == "late":
            self._scheduler.call_later(
                random.choice((0, 0.1, 0.3, 1, 5)), self._execute_request, request
            )
            raise ParticipantUnavailable("the catalog's gateway timed out")
        if mishap == "repeated":
            self.call(request)
        self.snapshot_id += mishap == "compacted"
        return self.call(request)


@dataclass
class LakeVersion:
    lake: SimulatedLake
    snapshot_id: int
    properties: dict[str, str]
    is_empty: bool

    def upload(self, messages, steps) -> list:
        rows = self.lake.decode_and_check_rows(messages, None)
        size = len(rows) // self.lake.table_partitions + 1
        uploads = [
            partial(self._upload_file, rows[n : n + size]) for n in range(0, len(rows), size)
        ]
        return [row for file in steps.run_concurrently(uploads, threads=2) for row in file]

    def _upload_file(self, rows: list) -> list:
        self.lake.uploads += 1
        timeout_s = self.lake.policy.timeout_s
        return self.lake.call(_DatabaseRequest(lambda: rows, rows=len(rows), timeout_s=timeout_s))

    def try_commit(self, files, properties) -> bool:
        return self.lake.commit(self.snapshot_id, files, properties)


class LakeSink(SnapshotSink, MergingSink):
    where = "the simulated lake"

    def __init__(self, lake: SimulatedLake, name: str) -> None:
        self.name, self.batch_policy = name, lake.policy
        self._lake, self._timeout_s = lake, lake.policy.timeout_s

    def encode(self, value):
        return self._lake.encode(value)

    def merge_messages(self, messages):
        groups = [group for each in messages for group in decode_outbox_message(each)]
        rows = [(each.columns, each.is_delete, row) for each in groups for row in each.rows]
        return encode_outbox_messages(rows).payload

    def remove_rejected_rows(self, message):
        return message, []  # The lake has no constraints.

    def open(self, scope) -> str:
        if not self._lake.exists:
            raise MissingTargetError(self.where, self._lake.create)
        self._lake.connect(scope, self.name)
        self._scope = scope.scope
        return "identity-of-lake"

    def _load_table(self) -> LakeVersion:
        return self._lake.call(_DatabaseRequest(self._lake.load))
