"""Re-runs an application on past input, with the table contents of that time.

The real engine runs in this process, on an in-memory stand-in for Kafka (`point_in_time_topics`).
So a debugger works, and nothing outside the process changes. Each transaction ends at the same
offsets and watermarks as in the original run. The same records are therefore late, and the same
windows close.

An intermediate topic is a topic that the application both writes and reads. By default, the replay
reads the original records of such topics, so that each task gets exactly its original input. A
*whole* replay recomputes the intermediate topics instead, because changed code may send different
records.

Whatever was originally dead-lettered or skipped is left out; see `recorded_failures`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from onceflow.decisions.replay_checkpoints import (
    ReplayStartPosition,
    ReplayStep,
    find_replay_start,
    match_recorded_watermarks,
)
from onceflow.decisions.replay_steps import ReplayPeriod, find_history_gaps, plan_replay_steps
from onceflow.engine.clients.record_id_prefixes import set_record_id_prefixes
from onceflow.engine.context.run_mode import (
    DEBUGGER_TIMEOUT_S,
    RecordedWatermarks,
    RunMode,
    build_replay_mode,
)
from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.external_call_guard import find_unguardable_drivers
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import find_first_topic_ids
from onceflow.engine.ordering.initial_loads import read_replayed_load
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import TopicRole, describe_topology
from onceflow.engine.serde.schema_codec import use_json_for_schemas
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.row_decoders import decode_for_display, iter_key_encodings
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import Partition, TaskId
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.records import RecordRun
from onceflow.observe.health import TaskState
from onceflow.operate.records.in_memory_app_runner import (
    DecodedDeadLetter,
    DecodedOutputRecord,
    decode_produced_record,
)
from onceflow.operate.replay.finished_records import (
    list_key_orders,
    read_finished_offsets,
    select_offsets,
)
from onceflow.operate.replay.point_in_time_topics import (
    RecordedInputReader,
    ReplayLog,
)
from onceflow.operate.replay.recorded_failures import RecordedFailures
from onceflow.operate.replay.recorded_order import RecordedSorts, interleave_by_time
from onceflow.operate.replay.state_history import StateHistory
from onceflow.testing import TopologyDriver
from onceflow.text_sanitizing import format_timestamp

_STALL_CHECK_INTERVAL_S: Final = 0.25
"""The number of seconds between two checks for agents that make no progress."""


class ReplayedInputRecord(NamedTuple):
    """An input record that the replay has processed, decoded for display."""

    topic: str
    partition: int
    offset: int
    key: Any
    value: Any
    timestamp_ms: int


ReplayResult = ReplayedInputRecord | DecodedOutputRecord | DecodedDeadLetter


@dataclass(frozen=True, slots=True)
class ReplayRequest:
    """The period to replay, and how to replay it.

    Attributes:
        from_ms, until_ms: the period. A record is replayed if its original commit was in this
            period.
        key: if set, only its results are reported. All partitions are replayed, because producers
            choose where a key goes.
        is_whole: whether intermediate topics are recomputed instead of read from Kafka. These are
            the topics that the application both writes and reads.
        is_reversed: whether the input topics are processed in reverse order within each commit.
        with_calls: whether agents may call external services.
        ends_at_checkpoints: whether each task stops at its last checkpoint in the period, for which
            the stored state is known.
    """

    from_ms: int
    until_ms: int
    key: str | None = None
    is_whole: bool = False
    is_reversed: bool = False
    with_calls: bool = False
    ends_at_checkpoints: bool = False


class _ReplayTopologyDriver(TopologyDriver):
    """A test driver that runs the application on a `ReplayLog`."""

    def __init__(
        self,
        app: Any,
        directory: Path,
        log: ReplayLog,
        request: ReplayRequest,
        watermarks: RecordedWatermarks,
        failures: RecordedFailures,
    ) -> None:
        super().__init__(app, directory, settle_s=DEBUGGER_TIMEOUT_S)
        self._log = self._replay_log = log
        self._request, self._watermarks = request, watermarks
        self._recorded_failures = failures
        self._error: ConfigError | None = None

    def _build_mode(self) -> RunMode:
        return build_replay_mode(
            super()._build_mode(),
            self._watermarks,
            self._recorded_failures,
            self.abort_replay_with_error,
            pattern_topics=self._replay_log.pattern_topics,
            is_whole=self._request.is_whole,
            with_calls=self._request.with_calls,
        )

    def abort_replay_with_error(self, error: ConfigError) -> None:
        """Stop the replay, so that nothing more is committed.

        Any call to this driver that is in progress raises ``error``, and so does every later call.
        """
        self._error = self._error or error
        self._on_worker_exit(error, error.exit_code)

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error
        super()._raise_if_failed()

    async def watch_for_stall(self, timeout_s: float) -> None:
        """Fail the replay if the agents make no progress for ``timeout_s`` seconds.

        This applies only to an application with background tasks. A replay does not run them, so an
        agent could wait for them forever.
        """
        runtime, checks, before = self._runtime, 0, None
        # Count checks instead of reading a clock, so that a pause in a debugger is no timeout.
        while checks * _STALL_CHECK_INTERVAL_S < timeout_s or not runtime.background.skipped:
            await asyncio.sleep(_STALL_CHECK_INTERVAL_S)
            progress = self._get_agent_read_positions(), runtime.inbox.machine.commit_epoch
            checks = checks + 1 if progress == before and self._is_waiting_for_agents() else 0
            before = progress
        self.abort_replay_with_error(
            ConfigError(
                f"The replay made no progress for {timeout_s:g} s. An agent may be waiting for one "
                "of these tasks, which do not run in a replay or an audit: "
                f"{', '.join(runtime.background.skipped)}. Nothing was changed. Move the "
                "initialization that agents need into the agent, before its loop, or into "
                "on_start() of a service. See 'onceflow docs replay'."
            )
        )

    def _is_waiting_for_agents(self) -> bool:
        """Return whether the replay is waiting only for agents to process their records.

        If such a wait lasts too long, the agents are stuck. Return False while the replay
        waits for something else: a restore, a ``take()`` that is collecting records, or an
        ``ahead=`` call.
        """
        runtime = self._runtime
        return (
            runtime.context.health.count_tasks_by_state().keys() == {TaskState.RUNNING}
            and not runtime.calls.is_busy
            and not any(cursor.collected for cursor in runtime.gate.cursors)
            and (
                not runtime.inbox.is_open or bool(self._compute_lag(self._get_processed_offsets()))
            )
        )

    async def process(self, runs: Sequence[RecordRun]) -> None:
        """Feed input records to the application, without ending the current commit epoch."""
        self._replay_log.add_recorded_input(runs)
        await self._wait_for_processing()

    async def commit(self) -> None:
        """Commit the current transaction, then process any input that it has produced.

        A transaction produces new input if it writes to a topic that the application also reads.
        """
        await self._commit_current_epoch()
        if not self._is_all_input_committed():
            await self.settle()


class ReplayRunner:
    """Re-runs an application on the input of a past period.

    Use it as an asynchronous context manager.

    Fields:
        start: the offsets and watermarks at which the replay starts.
        log: the in-memory stand-in for Kafka. It collects the table entries that the replay
            changes.
        gaps: the gaps of the history that the replay crosses.
        pending_keys: the keys of the replayed records of each pending topic.
    """

    def __init__(
        self, app: Any, directory: Path, history: StateHistory, request: ReplayRequest
    ) -> None:
        history.check_reaches_back_to(request.from_ms)
        runtime = get_runtime(app)
        self._app, self._request, self._history = app, request, history
        self._key_encodings = (
            frozenset[bytes]() if request.key is None else {*iter_key_encodings(request.key)}
        )
        self._config = runtime.clients.config
        self._sources = {
            str(each.changelog_topic_name): each
            for each in runtime.state_registry.list_state_sources()
        }
        self.log = ReplayLog(self._config, {n: each.layout for n, each in self._sources.items()})
        self.start = find_replay_start(history.notes, request.from_ms)
        end = find_replay_start(history.notes, request.until_ms)
        self._period = ReplayPeriod(
            self.start,
            request.from_ms,
            request.until_ms,
            end if request.ends_at_checkpoints else None,
        )
        self._steps, self._sort_states = history.decode_steps(self.start, request.until_ms)
        if not request.ends_at_checkpoints:
            _check_all_input_has_a_start(self._steps, self.start, request.until_ms)
        self.gaps = find_history_gaps(self._steps, self._period)
        self._failures = RecordedFailures(runtime, self.start)
        self._driver = _ReplayTopologyDriver(
            app, directory, self.log, request, self._find_recorded_watermarks, self._failures
        )
        self._exit_stack = AsyncExitStack()
        self._watermarks: dict[TaskId, Mapping[frozenset[str], int]] = dict(self.start.reached)
        watermarks = chain.from_iterable(
            each.reached.values() for each in (*history.notes, *self._steps)
        )
        self._feeds = frozenset(chain.from_iterable(watermarks))
        self._recorded: RecordedInputReader
        self._sorts: RecordedSorts
        self._finished: dict[Partition, set[int]] = {}
        self.pending_keys = {e.topic.topics[0]: set[bytes | None]() for e in list_key_orders(app)}

    async def __aenter__(self) -> Self:
        """Start the application, with its tables as they were when the replayed period began."""
        runtime = get_runtime(self._app)
        recomputed_topics = (
            self._find_intermediate_topics() if self._request.is_whole else frozenset[str]()
        )
        await self._create_in_memory_topics(recomputed_topics)
        stall_s = runtime.context.settings.record_timeout_s
        await asyncio.to_thread(self._failures.read, recomputed_topics)
        skips = self._history.iter_skips(self.start.at_ms, self._request.until_ms)
        self._failures.add_skips(skips, recomputed_topics)
        runtime.context.upgrade.left_out = self._failures.records
        self.log.clock.ahead_ms = self.start.at_ms
        recorded = {
            p: at for p, at in self.start.offsets.items() if p.topic not in recomputed_topics
        }
        self._sorts = RecordedSorts(self._sort_states, recorded)
        self._recorded = await asyncio.to_thread(
            RecordedInputReader, self._config, self._sorts.first_offsets
        )
        self._exit_stack.callback(self._recorded.close)
        self._exit_stack.enter_context(use_json_for_schemas())
        self._exit_stack.enter_context(runtime.background.disabled())
        self._exit_stack.callback(
            asyncio.ensure_future(self._driver.watch_for_stall(stall_s)).cancel
        )
        try:
            await self._exit_stack.enter_async_context(self._driver)
        except OnceflowError:
            await self._exit_stack.aclose()
            raise
        for each in recorded.keys() & runtime.intake.inputs.keys():
            load = read_replayed_load(runtime.history.loaded_metadata, each, recorded[each])
            runtime.intake.merged.loads.resume(each, load)
            if load.needs_first_values:
                self.log.load_ends[each] = load.end
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._exit_stack.__aexit__(error_type, error, traceback)

    def _find_intermediate_topics(self) -> frozenset[str]:
        """Return the topics that the application both writes and reads, except rows topics."""
        between = {TopicRole.REPARTITION, TopicRole.OUTPUT}
        found = frozenset(
            each.name
            for each in describe_topology(get_runtime(self._app)).topics
            if between & {*each.roles} and TopicRole.SOURCE in each.roles
        ) | frozenset(get_runtime(self._app).context.topology.repartition_topics)
        return found - self._failures.rows_topics

    async def _create_in_memory_topics(self, recomputed_topics: frozenset[str]) -> None:
        """Create the application's topics in memory, with their real partitions and settings.

        The replay fills ``recomputed_topics`` with its own output, not with records from Kafka.
        """
        wanted = {name for checkpoint in self._history.notes for name in checkpoint.topics} | {
            *self._sources
        }
        with closing(KafkaAdmin(self._config)) as admin:
            found = await admin.describe_topics(wanted)
            configs = await admin.fetch_topic_configs(found)
            changelogs = [
                Partition(name, number)
                for name in found.keys() & self._sources.keys()
                for number in range(found[name].partition_count)
            ]
            ends = await admin.fetch_end_offsets(changelogs)
        for name, topic in found.items():
            self.log.create(name, topic.partition_count, configs[name])
        # Idempotency keys must be the original ones, although the topics in memory have other ids.
        runtime = get_runtime(self._app)
        set_record_id_prefixes(
            runtime.context,
            find_first_topic_ids(runtime.history.loaded_metadata),
            {name: topic.topic_id for name, topic in found.items()},
        )
        runtime.upgrade_watcher.key_switch.keys.followed = runtime.history.loaded_metadata
        self.log.adopt_pattern_topics(runtime.history.loaded_metadata.scan(kinds.PATTERN_TOPIC))
        self.log.set_replay_start(self.start, {**ends, **self.start.tables}, recomputed_topics)

    def _find_recorded_watermarks(
        self, task: TaskId, feeds: Collection[frozenset[str]]
    ) -> dict[frozenset[str], int]:
        """Return the watermarks that a task's tables had at this point of the original run."""
        return match_recorded_watermarks(feeds, self._watermarks.get(task, {}), self._feeds)

    def find_compacted_inputs(self) -> set[str]:
        """Return the input topics from which compaction may have removed records."""
        inputs = {partition.topic for partition in self.start.offsets}
        return {n for n in inputs if "compact" in self.log.config(n).get("cleanup.policy", "")}

    def _list_wall_clock_tables(self) -> list[str]:
        tables = get_runtime(self._app).state_registry.list_tables()
        timed = {each.name for each in tables if each.kind.time_source is ExpiryTimeSource.WALL}
        return [
            str(each.name)
            for each in self._sources.values()
            if each.name in timed or (get_ttl_ms(each) is not None and not each.follows_clock)
        ]

    def list_accuracy_warnings(self) -> Iterator[str]:
        """Yield warnings about how the replay may differ from the original run."""
        request = self._request
        for name, agent in self._app.agents.items():
            if agent.key_order is not None:
                yield (
                    f"{name} runs concurrently in key order. Its keys may take other turns in the "
                    "replay, so results that depend on the order of different keys may differ."
                )
        if skipped := get_runtime(self._app).background.skipped:
            yield (
                f"These tasks, timers and crontabs do not run: {', '.join(skipped)}. Results that "
                "depend on them may differ from the original ones."
            )
        if not request.with_calls and (drivers := find_unguardable_drivers()):
            yield (
                f"Queries through {', '.join(drivers)} cannot be blocked. If agents use a "
                "connection that is already open, their queries are made again."
            )
        if compacted := self.find_compacted_inputs():
            yield (
                f"The replay lacks any records that compaction has removed from "
                f"{', '.join(sorted(compacted))}, so its results may differ from the original ones."
            )
        if by_wall := self._list_wall_clock_tables():
            yield (
                f"The timers or TTLs of {', '.join(by_wall)} use the wall clock, which a replay "
                "knows only for each commit. They may be due earlier or later than they "
                "originally were, mainly while a worker was down."
            )
        if self.gaps:
            from_s = min(each.from_ms for each in self.gaps) / 1000
            until_s = max(each.step.at_ms for each in self.gaps) / 1000
            yield (
                f"The state history may lack commits between {format_timestamp(from_s)} and "
                f"{format_timestamp(until_s)} UTC, as when state_history was off. "
                "All input of such a gap is replayed, as one commit, so "
                "records that were late may count."
            )
        if request.until_ms > (end_ms := self._history.end_ms):
            yield f"The last recorded commit was at {format_timestamp(end_ms / 1000)} UTC."

    async def run_epochs(self) -> AsyncIterator[tuple[int, list[ReplayResult]]]:
        """Replay the input in steps, and yield each step's commit time and results.

        A step repeats one commit of the original run. Consecutive commits are merged into one step
        if they involve different tasks. A step before the requested start time is replayed too, but
        its list of results is empty.
        """
        await self._driver.commit()  # adopts the event time of the start
        async for step in self._plan_steps():
            self.log.drop_buffered_input()
            self.log.clock.ahead_ms = max(self.log.clock.ahead_ms, step.at_ms)
            results: list[ReplayResult] = []
            for runs, key_record in self._iter_commit_input_split_by_key(step):
                if key_record is not None:  # process it alone, to attribute its output
                    await self._driver.commit()
                    results += self._take_new_results()
                await self._driver.process(runs)
                if key_record is not None:
                    await self._driver.commit()
                    results += [key_record, *self._take_new_results(is_of_key=True)]
            self._watermarks.update(step.reached)
            await self._driver.commit()
            results += self._take_new_results()
            yield step.at_ms, results if step.at_ms >= self._request.from_ms else []

    async def _plan_steps(self) -> AsyncIterator[ReplayStep]:
        """Yield the recorded steps, and one for the records that overtook an unfinished one."""
        is_wall = bool(self._list_wall_clock_tables())
        for step in plan_replay_steps(self._steps, self._period, follows_wall_clock=is_wall):
            yield step
        until_ms = self._request.until_ms
        ends = find_replay_start(self._history.notes, until_ms).tables
        self._finished = await asyncio.to_thread(
            read_finished_offsets, self._app, self.start.tables, ends
        )
        if self._finished:
            offsets = {each: max(at) + 1 for each, at in self._finished.items()}
            yield ReplayStep(min(until_ms, self._history.end_ms), offsets, {})

    def _read_commit(self, partition: Partition, position: int) -> list[RecordRun]:
        runs = self._sorts.read_commit(partition, position, self._recorded.read_up_to_offset)
        if partition.topic in self._failures.rows_topics:
            runs = [*self._failures.select_rows(runs)]
        if partition in self._finished:
            runs = select_offsets(runs, self._finished[partition])
        if partition.topic in self.pending_keys:
            self.pending_keys[partition.topic].update(*[run.keys for run in runs])
        return runs

    def _iter_commit_input_split_by_key(
        self, step: ReplayStep
    ) -> Iterator[tuple[list[RecordRun], ReplayedInputRecord | None]]:
        """Yield the input of one replay step, topic by topic, as ``(records, decoded)`` pairs.

        The user may have selected a key to trace. Each record with that key is then yielded alone,
        so that the caller can determine which output the record produces. ``decoded`` is the
        display form of such a record, and None for all other records.
        """
        topics = self._group_merged_partitions(step.offsets.keys() & self._recorded.partitions)
        for topic in reversed(topics) if self._request.is_reversed else topics:
            runs = [run for p in topic for run in self._read_commit(p, step.offsets[p])]
            if not self._key_encodings:
                yield runs, None
                continue
            # Isolate each record with the key, so that the caller can tell which output it
            # produces.
            for run in self._interleave_if_merged(runs):
                first = 0
                for index in [i for i, key in enumerate(run.keys) if key in self._key_encodings]:
                    if first < index:
                        yield [slice_record_run(run, first, index)], None
                    yield (
                        [slice_record_run(run, index, index + 1)],
                        _describe_processed_record(run, index),
                    )
                    first = index + 1
                if first < len(run):
                    yield [slice_record_run(run, first, len(run))], None

    def _group_merged_partitions(self, partitions: set[Partition]) -> list[list[Partition]]:
        """Group partitions by topic. Topics that are merged form one group."""
        graph, groups = get_runtime(self._app).graph, dict[object, list[Partition]]()
        for each in sorted(partitions):
            groups.setdefault(graph.order.merges.get(each.topic, each.topic), []).append(each)
        followed = graph.followed_topics
        return [sorted(each, key=lambda p: p.topic not in followed) for each in groups.values()]

    def _interleave_if_merged(self, runs: list[RecordRun]) -> Iterable[RecordRun]:
        if len({run.topic for run in runs}) <= 1:
            return runs
        for run in runs:
            assign_event_times(run, get_runtime(self._app).topic_registry.time_extractors)
        return interleave_by_time(runs)

    def _take_new_results(
        self, *, is_of_key: bool = False
    ) -> list[DecodedOutputRecord | DecodedDeadLetter]:
        """Return the output records and dead letters that were sent since the last call.

        If the user limited the replay to one key, only records with that key are returned.

        Pass ``is_of_key=True`` if the input record that was just processed has that key. All of its
        output is then returned, including records with other keys.
        """
        dead_letters = get_runtime(self._app).context.dead_letter_topic
        sent, self.log.sent = self.log.sent, []
        context = get_runtime(self._app).context
        own = context.own_topics - {dead_letters, context.own_late_topic}
        return [
            decode_produced_record(each.topic, each, dead_letters)
            for each in sent
            if each.topic not in own
            and (
                is_of_key
                or not self._key_encodings
                or _matches_requested_key(each.key, self._key_encodings)
            )
        ]


def _check_all_input_has_a_start(
    steps: Iterable[ReplayStep], start: ReplayStartPosition, until_ms: int
) -> None:
    """Raise `ConfigError` if a commit has input of a partition that is in no checkpoint yet."""
    for step in steps:
        if step.at_ms <= until_ms and (unknown := step.offsets.keys() - start.offsets.keys()):
            topic, number = min(unknown)
            raise ConfigError(
                f"The commit at {format_timestamp(step.at_ms / 1000)} UTC has the first input of "
                f"{topic}[{number}] in the state history, and no checkpoint has the state before "
                "it. The replay would lack those records. Nothing was changed. Specify a period "
                "that ends before that time. Later periods can be replayed from the next "
                "checkpoint on. See 'onceflow docs replay'."
            )


def _describe_processed_record(run: RecordRun, index: int) -> ReplayedInputRecord:
    key, value = (
        decode_for_display(run.keys[index], is_json=True),
        decode_for_display(run.values[index], is_json=True),
    )
    return ReplayedInputRecord(
        run.topic, run.number, run.offsets[index], key, value, run.event_times[index]
    )


def _matches_requested_key(key: bytes | None, encodings: frozenset[bytes] | set[bytes]) -> bool:
    """Return whether a record's key is the key that the user selected for the replay.

    ``encodings`` has the serialized forms of the selected key. A windowed key, such as ``[key,
    window]``, also matches.
    """
    return key is not None and (
        key in encodings or any(key.startswith(b"[" + f + b",") for f in encodings)
    )
