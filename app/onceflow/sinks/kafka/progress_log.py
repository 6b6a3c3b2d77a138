"""Reads the progress topic of a Kafka sink, whose order decides between competing transactions.

Kafka has no compare-and-set, so a writer builds one from the topic's single partition:

1. It waits until the keys are *resolved*: the transactions of all their known records have ended.
   Then it compares their values with the expected ones.
2. It appends the new values in its transaction, and reads on, with read_uncommitted, up to them.
3. If another record of these keys came first, it aborts. Otherwise it may commit at any time,
   because any later writer sees its records and waits in step 1.

Every transaction takes these steps, so they hold whatever happens to the producer's epoch. Fencing
only shortens the wait in step 1. Compaction cannot hide a competitor: it removes a committed record
only for a later committed one, and stops before open transactions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from onceflow.environment import env
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.configuration import BATCH_READING, ClientConfig
from onceflow.kafka.records import Headers, RecordRun
from onceflow.limits import OUTBOX_POLL_S, RESTORE_POLL_RECORDS

WRITER_HEADER: Final = "transactional.id"

ENDS_PREFIX: Final = b"ends/"
"""Begins the keys whose values are valid whatever the outcome of their transaction."""

_READING: Final = BATCH_READING | {"fetch.wait.max.ms": "100", "fetch.min.bytes": "1"}
"""A reader passes a final transaction marker only with an empty fetch, which takes this long."""


class ProgressLog:
    """The content of a progress topic. A read that times out is continued by the next one."""

    def __init__(
        self, config: ClientConfig, partition: Partition, marks: LogStartAndEndOffsets
    ) -> None:
        config = replace(config, options={**config.options, **_READING})
        start, watermarks = {partition: LOG_START}, {partition: marks}
        self._partition = partition
        self._committed = ChangelogReader(config, start, watermarks=watermarks)
        self._uncommitted = ChangelogReader(
            config, start, isolation="read_uncommitted", watermarks=watermarks
        )
        self._values: dict[bytes | None, bytes | None] = {}
        """What the read_committed reader has seen."""
        self._last_offsets: dict[bytes | None, int] = {}
        self._writers: dict[tuple[bytes | None, bytes | None], int] = {}
        """The last offset of each key and transactional id, while its outcome may be unknown."""
        self._appended: dict[bytes | None, tuple[int, bytes | None]] = {}
        self._own: dict[bytes | None, tuple[int, bytes | None]] = {}
        """This writer's commits, which another worker's open transaction may hide from readers."""
        self._new_ends: dict[bytes, bytes | None] = {}

    def list_keys(self, prefix: bytes | tuple[bytes, ...]) -> list[bytes]:
        """Return the keys with this prefix, including deleted and uncommitted ones."""
        return [key for key in self._last_offsets if key and key.startswith(prefix)]

    def get(self, key: bytes) -> bytes | None:
        """Return the committed value of a resolved key."""
        return self._own[key][1] if self.is_own(key) else self._values.get(key)

    def take_ends(self, prefix: bytes) -> list[bytes]:
        """Return the values with this key prefix that were read since the last call."""
        found, self._new_ends = self._new_ends, {}
        return [value for key, value in found.items() if value and key.startswith(prefix)]

    def is_own(self, key: bytes) -> bool:
        """Return whether the last known record of a key is one that this writer has committed."""
        return key in self._own and self._own[key][0] == self._last_offsets[key]

    def count_unread(self, end: int) -> int:
        """Return how many offsets before ``end`` the two readers have left, in total."""
        readers = self._committed, self._uncommitted
        return sum(max(0, end - each.position(self._partition)) for each in readers)

    def read_to(self, end: int, deadline_s: float) -> None:
        """Learn of all records before the offset ``end``, whether they are committed or not."""
        while self._poll_committed(0) and env.monotonic() < deadline_s:
            pass
        while self._uncommitted.position(self._partition) < end:
            self._poll_uncommitted(deadline_s)
        resolved = self._committed.position(self._partition)
        self._writers = {each: at for each, at in self._writers.items() if at >= resolved}

    def resolve(self, keys: Iterable[bytes], deadline_s: float) -> None:
        """Wait until the transactions of all known records of these keys have ended."""
        offsets = (self._last_offsets.get(key, -1) for key in keys if not self.is_own(key))
        last = max(offsets, default=-1)
        while (position := self._committed.position(self._partition)) <= last:
            if env.monotonic() >= deadline_s:
                raise Unreachable(
                    f"{self._partition.topic} cannot be read beyond offset {position} yet. If a "
                    "worker was killed during a transaction, the brokers abort that within half a "
                    "minute. Try again"
                )
            self._poll_committed(OUTBOX_POLL_S)

    def list_writers(self, keys: Collection[bytes], stable_offset: int) -> set[str]:
        """Return the transactional ids that may have an open transaction with any of these keys."""
        return {
            writer.decode(errors="replace")
            for (key, writer), offset in self._writers.items()
            if writer and key in keys and offset >= stable_offset and not self.is_own(key or b"")
        }

    def is_first_writer(self, keys: Iterable[bytes], headers: Headers, deadline_s: float) -> bool:
        """Return whether the next record of each key has the ``headers`` of this transaction."""
        awaited = set[bytes | None](keys)
        self._appended = {}
        while awaited:
            for run in self._poll_uncommitted(deadline_s):
                for index, key in enumerate(run.keys):
                    if key not in awaited:
                        continue
                    if run.headers is None or run.headers[index] != headers:
                        return False
                    awaited.remove(key)
                    self._appended[key] = run.offsets[index], run.values[index]
        return True

    def record_commit(self) -> None:
        """Note that the transaction which `is_first_writer` has confirmed is committed."""
        self._own |= self._appended

    def close(self) -> None:
        self._committed.close()
        self._uncommitted.close()

    def _poll_committed(self, timeout_s: float) -> bool:
        runs = self._committed.poll(RESTORE_POLL_RECORDS, timeout_s)
        for run in runs:
            self._values.update(zip(run.keys, run.values, strict=True))
        return bool(runs)

    def _poll_uncommitted(self, deadline_s: float) -> list[RecordRun]:
        if env.monotonic() >= deadline_s:
            raise Unreachable(f"reading {self._partition.topic} timed out")
        runs = self._uncommitted.poll(RESTORE_POLL_RECORDS, OUTBOX_POLL_S)
        for run in runs:
            self._last_offsets.update(zip(run.keys, run.offsets, strict=True))
            for key, value in zip(run.keys, run.values, strict=True):
                if key and key.startswith(ENDS_PREFIX):
                    self._new_ends[key] = value
            for key, offset, headers in zip(run.keys, run.offsets, run.headers or (), strict=False):
                self._writers[key, dict(headers or ()).get(WRITER_HEADER)] = offset
        return runs
