"""Finds what the workers dead-lettered or skipped, so that a replay leaves out the same.

An input record is known by its offset. A callback and its rows were never in a topic, so they are
known by their content. Each of those dead letters or skips stands for one call or row.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from onceflow.decisions.replay_checkpoints import ReplayStartPosition, Skip
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.failures.dead_letters import NO_OFFSET, iter_agent_dead_letters
from onceflow.engine.metadata.values import Fingerprint
from onceflow.engine.stores.oversized_results import PART_HEADER, TABLE_HEADER
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.records import RecordRun, hash_content
from onceflow.operate.dlq.redrive import REPLAY_HEADER, build_replay_tag

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_CLOCK_SKEW_MAX_MS: Final = 60_000
"""The assumed maximum clock skew between machines."""

_WALL_CLOCK_DRIFT_MAX_MS: Final = 5_000
"""How much the time of a wall-clock callback may differ in a replay."""


@dataclass(slots=True)
class _Letter:
    """The dead letter of a row or a call, and the row or call of the replay that it stands for.

    Fields:
        timestamp_ms: the timestamp of a row.
        stored: the first part of the stored value of a call's window or timer.
    """

    timestamp_ms: int = 0
    stored: bytes = b""
    claimed_by: Hashable = None


class RecordedFailures:
    """The dead letters and skips since the start of a replay.

    Fields:
        records: the agents that failed on each input record; see `UpgradeState.left_out`.
        rows_topics: the topics to which ``onceflow dlq replay`` sends the rows of callbacks.
    """

    def __init__(self, runtime: EngineRuntime, start: ReplayStartPosition) -> None:
        self._runtime = runtime
        self._start = start
        self.records = dict[Partition, dict[int, set[tuple[str, Fingerprint | None]]]]()
        tables = runtime.state_registry.list_tables()
        self.rows_topics = {each.rows.get_topic_name() for each in tables if each.rows is not None}
        self._rows = dict[tuple[Partition, str], list[_Letter]]()
        self._rows_by_origin = dict[bytes | None, _Letter]()
        """The same letters, by the header that their copies have."""
        self._calls = dict[tuple[str, bytes], list[_Letter]]()
        self._skipped_calls = dict[tuple[str, str], list[_Letter]]()

    def add_skips(
        self, skips: Iterable[tuple[int, Skip]], recomputed_topics: Collection[str]
    ) -> None:
        """Add the skips of the state history, each with the time of its commit."""
        for at_ms, each in skips:
            source = Partition(each.source, each.number)
            if not each.agents:
                self._skipped_calls.setdefault((each.source, each.digest), []).append(_Letter())
            elif each.offset == NO_OFFSET:
                if at_ms > self._start.times_ms.get(source, at_ms):
                    letters = self._rows.setdefault((source, each.digest), [])
                    letters.append(_Letter(each.timestamp_ms))
            elif each.source not in recomputed_topics:
                original = Fingerprint(each.timestamp_ms, each.digest)
                self._add_record(source, each.offset, each.agents, original)

    def _add_record(
        self, source: Partition, offset: int, agents: Iterable[str], original: Fingerprint | None
    ) -> None:
        if not self._runtime.context.topology.find_patterns(source.topic):
            original = None
        failures = self.records.setdefault(source, {}).setdefault(offset, set())
        failures.update((agent, original) for agent in agents)

    def read(self, recomputed_topics: Collection[str]) -> None:
        """Read the dead-letter topic. This call blocks.

        The records of ``recomputed_topics`` get other offsets, so none of them is left out.
        """
        for partition, first in asyncio.run(self._find_first_offsets()).items():
            reading = read_to_end(self._runtime.clients.config, partition, first)
            for run in chain.from_iterable(runs for runs, _ in reading):
                self._add_records_and_rows(run, recomputed_topics)
                self._add_calls(run)

    async def _find_first_offsets(self) -> dict[Partition, int]:
        topic = self._runtime.context.dead_letter_topic
        with closing(KafkaAdmin(self._runtime.clients.config)) as admin:
            found = await admin.describe_topics([topic])
            numbers = range(found[topic].partition_count if found else 0)
            since_ms = self._start.at_ms - _CLOCK_SKEW_MAX_MS
            firsts = await admin.offsets_for_times({Partition(topic, n): since_ms for n in numbers})
        return {partition: first for partition, first in firsts.items() if first is not None}

    def _add_records_and_rows(self, run: RecordRun, recomputed_topics: Collection[str]) -> None:
        indexes = {offset: index for index, offset in enumerate(run.offsets)}
        for each in iter_agent_dead_letters("", "", run):
            source = each.source
            index = indexes[each.place[1]]
            if source.topic in self.rows_topics and _find_origin(run, index) is None:
                start_ms = self._start.times_ms.get(source)
                if each.original and start_ms and run.kafka_timestamps[index] > start_ms:
                    letter = _Letter(each.original.timestamp_ms)
                    self._rows.setdefault((source, each.original.digest), []).append(letter)
                    self._rows_by_origin[build_replay_tag(run.topic, each.place)] = letter
            elif source.topic not in recomputed_topics:
                self._add_record(source, each.offset, each.agents, each.original)

    def _add_calls(self, run: RecordRun) -> None:
        for index, headers in enumerate(run.headers or ()):
            named = dict(headers or ())
            table = named.get(TABLE_HEADER)
            is_first_part = (named.get(PART_HEADER) or b"").startswith(b"1/")
            if table and is_first_part and run.kafka_timestamps[index] > self._start.at_ms:
                entry = table.decode(errors="replace"), run.keys[index] or b""
                self._calls.setdefault(entry, []).append(_Letter(stored=run.values[index] or b""))

    def has_row(self, row: RecordRun, identity: Hashable, *, has_exact_time: bool) -> bool:
        """Return whether the workers dead-lettered or skipped this row of a callback."""
        if not self._rows:
            return False
        letters = self._rows.get((row.partition, hash_content(row.keys[0], row.values[0])), ())
        at_ms = row.kafka_timestamps[0]
        drift_ms = 0 if has_exact_time else _WALL_CLOCK_DRIFT_MAX_MS
        return _claim([e for e in letters if abs(e.timestamp_ms - at_ms) <= drift_ms], identity)

    def has_call(self, table: str, key: bytes, stored: bytes | None, identity: Hashable) -> bool:
        """Return whether the workers dead-lettered or skipped the call of this window or timer."""
        letters = [
            e for e in self._calls.get((table, key), ()) if (stored or b"").startswith(e.stored)
        ]
        if self._skipped_calls:
            letters += self._skipped_calls.get((table, hash_content(key, stored)), ())
        return _claim(letters, identity)

    def select_rows(self, runs: list[RecordRun]) -> Iterator[RecordRun]:
        """Yield the records of a rows topic that the replay's own callbacks have not emitted.

        These are the copies of dead letters. If a dead letter has matched no row, the content of
        its row varies from call to call, and the replay has emitted that row already.
        """
        for run in runs:
            for index in range(len(run)):
                origin = _find_origin(run, index)
                letter = self._rows_by_origin.get(origin)
                if origin is not None and (letter is None or letter.claimed_by is not None):
                    yield slice_record_run(run, index, index + 1)


def _claim(letters: list[_Letter], identity: Hashable) -> bool:
    """Give one of ``letters`` to a row or call. After an abort, it gets the same one again."""
    for each in letters:
        if each.claimed_by in (None, identity):
            each.claimed_by = identity
            return True
    return False


def _find_origin(run: RecordRun, index: int) -> bytes | None:
    """Return the dead letter of which a record is a copy, or None if it is no copy."""
    headers = run.headers[index] if run.headers else None
    return dict(headers or ()).get(REPLAY_HEADER)
