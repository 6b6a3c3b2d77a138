"""Follows an application's changelogs, its metadata, and the topics that it writes and reads.

They are read before the cut, because afterwards compaction and the workers delete what it needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import repeat
from typing import Any

from msgspec import msgpack

from onceflow.engine.metadata.store import NO_METADATA
from onceflow.environment import env
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import (
    LOG_START,
    ChangelogReader,
    poll_until_end,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun, total_size_bytes
from onceflow.limits import ADMIN_RETRY_S, LOG_IDLE_TIMEOUT_S
from onceflow.operate.progress_reporting import ProgressCallback
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.scratch_store import ScratchStore

_READER_OPTIONS = {"queued.max.messages.kbytes": "2048"}
"""This also limits a fetch. By default, one from many partitions can unpack to gigabytes."""

_RECORD_DECODER = msgpack.Decoder(tuple[int, Any, Any, int, list[tuple[str, Any]] | None])


class StateFollower:
    """Folds committed records into a scratch store. Its methods do blocking I/O.

    Attributes:
        rows: The rows of each changelog partition, and the records of the other partitions.
        starts: The offset from which all records of each partition were read.
        changes: The number of changelog records so far.
    """

    def __init__(
        self,
        config: ClientConfig,
        scratch: ScratchStore,
        tables: Iterable[ChangelogRowAccessor],
        backup_topic: str,
        starts: Mapping[Partition, int],
        on_progress: ProgressCallback,
    ) -> None:
        config = replace(config, options={**_READER_OPTIONS, **config.options})
        self.scratch, self._config, self._on_progress = scratch, config, on_progress
        self.tables = {each.topic: each for each in tables}
        self._backup = Partition(backup_topic, 0)
        self._reader = ChangelogReader(config, {**starts, self._backup: LOG_START})
        self.starts = {each: self._reader.position(each) for each in self._reader.high_watermarks}
        self.rows = {each: scratch.create_rows() for each in self.starts}
        self.metadata, self.changes = NO_METADATA, 0

    def close(self) -> None:
        self._reader.close()

    def read_to(self, ends: Mapping[Partition, int]) -> None:
        """Read at least up to ``ends``, which includes waiting for open transactions."""
        progress_s = env.monotonic()
        while True:
            self._reader.high_watermarks = {each: ends[each] for each in self.starts}
            try:
                for runs in filter(None, poll_until_end(self._reader)):
                    self._store(runs)
                    self._on_progress(self.changes, self._reader.count_remaining())
                    progress_s = env.monotonic()
            except DataAtRisk:
                if not self._skip_deleted_records():
                    raise
            except Unreachable:
                if env.monotonic() - progress_s > LOG_IDLE_TIMEOUT_S:
                    raise
                env.sleep(ADMIN_RETRY_S)
            else:
                return

    def _skip_deleted_records(self) -> bool:
        """Start over in the partitions whose next record is gone. Return whether there are any."""
        positions = {each: self._reader.position(each) for each in self.starts}
        self._reader.close()
        self._reader = ChangelogReader(self._config, positions)
        for partition, _, log_start in self._reader.jumps:
            self.rows[partition].clear()
            self.starts[partition] = log_start
        return bool(self._reader.jumps)

    def _store(self, runs: list[RecordRun]) -> None:
        for run in runs:
            if run.partition == self._backup:
                self.metadata = self.metadata.with_runs([run])
            elif run.topic in self.tables:
                self.rows[run.partition].update(*self.tables[run.topic].to_rows(run))
                self.changes += len(run)
            else:
                columns = run.offsets, run.keys, run.values, run.kafka_timestamps
                records = zip(*columns, run.headers or repeat(None), strict=False)
                keys = [offset.to_bytes(8) for offset in run.offsets]
                self.rows[run.partition].update(keys, [*map(msgpack.encode, records)])

    def iter_records(self, partition: Partition) -> Iterator[RecordRun]:
        """Yield all records that were read from a partition that is no changelog."""
        for batch in self.rows[partition].iter_batches():
            columns: Iterable[Any] = zip(*map(_RECORD_DECODER.decode, batch.values), strict=True)
            offsets, keys, values, times_ms, headers = (list[Any](each) for each in columns)
            size_bytes = total_size_bytes(keys, values, headers)
            yield RecordRun(partition, offsets, keys, values, times_ms, headers, size_bytes, 0)
