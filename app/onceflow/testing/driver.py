"""A test driver that runs an app without a Kafka broker.

A test feeds records to topics, waits until they are processed, and reads the results.

The app runs on the real engine, with state stores on disk, commits and error handling. The Kafka
clients are replaced by an in-memory log that never fails, and `build_test_mode` lists the other
differences. So the driver tests what an app computes. It does not test exactly-once processing or
performance: a single worker owns all partitions, is never killed, and always learns the outcome of
its commits.

By default, sinks do not write to databases or files. Each row that the app yields to a sink becomes
a record in the topic ``sink-TABLE``.

Event time comes from the records. `TopologyDriver.advance` moves event time forward for tables with
``grace`` and for ``app.Timers``. Faust's timers, ``take(within=...)`` and timeouts use the wall
clock, which a test cannot advance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Literal, Self, cast

from onceflow import sinks
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.decisions.event_time.watermarks import WatermarkState
from onceflow.decisions.order.sort_state import SORT_HEADER
from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.context.run_mode import RunMode, build_test_mode
from onceflow.engine.delivery.upsert_keys import find_delivered_records
from onceflow.engine.execution.gate import release_lists
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.offline_kafka_sink import OfflineRecordSerializer
from onceflow.engine.serde.sink_row_codec import DisplayRowCodec
from onceflow.errors import ConfigError, OnceflowError, ParticipantUnavailable
from onceflow.ids import Partition
from onceflow.observe.diagnostics import Diagnostic
from onceflow.testing.idle_partitions import backdate_idle_partitions
from onceflow.testing.memory_clients import (
    MemoryConsumer,
    MemoryLog,
    PendingRecord,
    Record,
    create_client_factories,
)

SETTLE_S_MAX = 30.0
"""The default timeout of `TopologyDriver.settle`, in seconds.

The timeout is long because the first batch imports Arrow. That import takes seconds on a busy
machine.
"""

_STEP_S = 0.001
_IDLE_STEPS_MAX = 20
"""The number of polls without progress after which the test driver forces a commit.

Unprocessed records may be waiting for that commit. Counting polls instead of seconds tolerates
pauses on a busy machine.
"""

_CHECK_INTERVAL_S = 0.02
"""How often a waiting call checks whether the worker has failed."""


class WorkerFailed(OnceflowError):  # noqa: N818 - named like the other errors
    """Raised by `TopologyDriver` when an error would have made a real worker exit.

    An example is a record that fails with `on_error="stop"`. The original error is the `__cause__`.
    If the original error is a `ConfigError`, this exception is also an instance of `ConfigError`.

    Attributes:
        exit_code: The code with which the worker would have exited.
    """


class _WorkerConfigError(WorkerFailed, ConfigError):
    pass


_WorkerConfigError.__name__ = _WorkerConfigError.__qualname__ = (
    WorkerFailed.__name__
)  # as tests show it


class TopologyDriver:
    """A test driver that runs an application without a Kafka broker.

    The driver runs the real engine, including state stores, commits and error policies, against an
    in-memory log. It tests what the application computes. It does not test crashes or rebalances,
    because a single worker owns all partitions.

    Use the driver as an async context manager. An app can be started only once, so create the app
    in a function and call that function in each test.

    Args:
        app: An `App`, or a `faust.App` with an `onceflow://` broker URL.
        directory: An empty directory for the state stores.
        settle_s: The timeout of `settle` and `until`, in seconds.
        sinks: With `"records"`, each row that is yielded to a sink becomes a JSON record in the
            topic `sink-<table or directory name>`, and the records of a Kafka sink go to
            `sink-<topic>`. With `"real"`, the sinks write to their databases, files and clusters.
        size_limits: With `"enforce"`, table entries and output records must fit Kafka's size
            limits, as far as the app's settings and topic declarations give them.

    Example:
        ```python
        import onceflow
        from onceflow.testing import TopologyDriver


        async def test_clicks_are_counted(tmp_path):
            app = onceflow.App("shop")
            visits = app.Table("visits", default=int)

            @app.agent(app.topic("clicks", key_type=str, value_type=str))
            async def count(stream):
                async for user, _ in stream.items():
                    visits[user] += 1

            async with TopologyDriver(app, tmp_path) as driver:
                await driver.feed("clicks", "/shoes", key="ann")
                await driver.feed("clicks", "/cart", key="ann")
                await driver.settle()
                assert driver.table("visits") == {"ann": 2}
        ```
    """

    def __init__(
        self,
        app: Any,
        directory: Path,
        *,
        settle_s: float = SETTLE_S_MAX,
        sinks: Literal["records", "real"] = "records",
        size_limits: Literal["ignore", "enforce"] = "ignore",
    ) -> None:
        self._app = app
        self._directory = directory
        self._settle_s = settle_s
        self._sinks = sinks
        self._has_size_limits = size_limits == "enforce"
        self._log = MemoryLog()
        self._runtime = get_runtime(app)
        self._failure: WorkerFailed | None = None
        self._pending_advance_ms = self._fed_ms = 0
        self._has_new_match = False
        self._sink_topics = set[str]()

    # -- lifecycle --

    async def __aenter__(self) -> Self:
        """Start the worker, and wait until it is ready for records.

        Raises:
            ConfigError: the app was started before.
            WorkerFailed: a real worker would fail to start with this app.
        """
        app, runtime = self._app, self._runtime
        if runtime.inbox.is_running:
            raise ConfigError(
                f"The app {app.conf.id} was already started, and a Faust app cannot start again. "
                "Create the app in a function, and call that function in each test. See "
                "'onceflow docs testing'."
            )
        # Declarations in a module may have bound these to the event loop of the import.
        app.loop = app.topics.loop = None
        app.conf.datadir = self._directory
        if self._sinks == "records":
            self._sink_topics = _replace_sinks_with_topics(app)
        runtime.set_mode(self._build_mode())
        runtime.clients.factories = create_client_factories(self._log)
        runtime.intake.poll = MemoryConsumer(self._log, runtime.intake, runtime.membership)
        runtime.context.exit_with_error = self._on_worker_exit
        async with AsyncExitStack() as on_failure:
            on_failure.push_async_callback(self._stop)
            app.finalize()
            try:
                await self._start_app()
            except OnceflowError:
                self._raise_if_failed()
                raise
            await self.settle()
            on_failure.pop_all()
        return self

    def _build_mode(self) -> RunMode:
        return build_test_mode(self._log.clock, enforces_size_limits=self._has_size_limits)

    async def _start_app(self) -> None:
        """Start the app, and raise if the worker fails during startup.

        Without this check, the app would wait forever for the failed worker.
        """
        starting = asyncio.ensure_future(self._app.start())
        try:
            while not starting.done():
                await asyncio.wait({starting}, timeout=_CHECK_INTERVAL_S)
                self._raise_if_failed()
        finally:
            starting.cancel()
        await starting

    async def __aexit__(self, *_: object) -> None:
        """Stop the worker gracefully: drain the records in flight and commit them."""
        await self._stop()

    async def _stop(self) -> None:
        if self._failure is not None and self._runtime.inbox.is_running:
            # A failed worker commits nothing more.
            self._runtime.inbox.stopped.set()
        context = self._runtime.context
        if not context.settings.is_explicit("drain_timeout_s"):  # No worker would repeat a call.
            context.settings = context.settings.model_copy(update={"drain_timeout_s": 0})
        await self._app.stop()
        await asyncio.to_thread(self._resolve_prepared_sink_txns)

    def _resolve_prepared_sink_txns(self) -> None:
        """Commit or roll back the transactions that a failed worker left prepared in sinks.

        This releases their locks in the real databases.
        """
        own, log = self._runtime.context.incarnation, self._log
        committed = [parse_marker(log.committed(each).metadata) for each in log.all_partitions()]
        last = max((each.commit_epoch for each in committed if each), default=0)
        opened = self._runtime.participants.rows.opened
        for sink in [handle.participant for handle in self._runtime.participants]:
            # An unavailable sink keeps its branches for the next worker, as in production.
            with suppress(ParticipantUnavailable):
                # A sink that never opened has prepared nothing.
                branches = sink.branches() if sink.name in opened else []
                for branch in [each for each in branches if each.incarnation == own]:
                    end = sink.commit if branch.commit_epoch <= last else sink.roll_back
                    end(branch)
            sink.close()

    def _on_worker_exit(self, error: BaseException, exit_code: int) -> None:
        """Record the first error with which the worker would have exited."""
        if self._failure is None:
            failed = _WorkerConfigError if isinstance(error, ConfigError) else WorkerFailed
            self._failure = failed(f"The worker stopped with exit code {exit_code}: {error}")
            self._failure.exit_code = exit_code
            self._failure.__cause__ = error

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure

    # -- input --

    async def feed(
        self,
        topic: str | Topic,
        value: Any = None,
        *,
        key: Any = None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Mapping[str, bytes | None] | Sequence[tuple[str, bytes | None]] | None = None,
    ) -> None:
        """Append one record to a topic. Call `settle` to wait until it is processed.

        Args:
            topic: A topic or a topic name. A missing topic is created, and joins the patterns
                that it matches.
            value: The value. Bytes and None are used unchanged, and other values are encoded with
                the codec that the app declares for the topic.
            key: The key, which is encoded in the same way.
            partition: The partition number. With None, the key selects the partition, and records
                without a key are distributed round-robin.
            timestamp: Seconds since the Unix epoch. None uses the current time.
            headers: A dict of header names and bytes, or a list of such pairs.
        """
        options = (partition, self._next_timestamp() if timestamp is None else timestamp, headers)
        self._log.add([await self._encode_input_record(topic, key, value, *options)], {})

    async def feed_many(self, topic: str | Topic, rows: Iterable[tuple[Any, Any]]) -> None:
        """Append several records to a topic in one step, encoded as by `feed`.

        Args:
            topic: A topic or a topic name. A missing topic is created.
            rows: The records as `(key, value)` pairs, in order.
        """
        timestamp = self._next_timestamp()
        records = [
            await self._encode_input_record(topic, key, value, None, timestamp)
            for key, value in rows
        ]
        self._log.add(records, {})

    def _next_timestamp(self) -> float | None:
        """Return a time after the previous record's, if ties could change the order of feeding."""
        order = self._runtime.graph.order
        if not (order.merges or order.sorted_topics):
            return None
        self._fed_ms = max(self._fed_ms + 1, self._log.clock.wall_ms())
        return self._fed_ms / 1000

    async def _create_topic(self, name: str) -> None:
        creator = self._runtime.topic_creator
        patterns = self._runtime.context.topology.find_patterns(name)
        if patterns and name not in creator.plans and self._log.topic(name) is None:
            self._log.create(name, creator.partition_counts[patterns[0].placeholder], {})
            self._has_new_match = True
            # Otherwise, records that were fed later would overtake those of this topic.
            cast("MemoryConsumer", self._runtime.intake.poll).set_held(is_held=True)
        elif not patterns or name in creator.plans:
            await creator.ensure_topic(name)

    async def _adopt_new_matches(self) -> None:
        if self._has_new_match:
            self._has_new_match = False
            await self._runtime.patterns.update()
            cast("MemoryConsumer", self._runtime.intake.poll).set_held(is_held=False)

    async def _encode_input_record(
        self,
        topic: str | Topic,
        key: Any,
        value: Any,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Mapping[str, bytes | None] | Sequence[tuple[str, bytes | None]] | None = None,
    ) -> PendingRecord:
        name = str(topic)
        if getattr(topic, "pattern", None):
            raise ConfigError(f"{name} is a pattern. Feed the name of a topic that matches it.")
        await self._create_topic(name)
        # The declarations that select from one topic have different codecs.
        is_selective = not isinstance(topic, str) and getattr(topic, "selection", None)
        described = cast("Topic", topic) if is_selective else find_declared_topic(self._app, name)
        if described.is_stock:
            codecs = described.codecs
            if codecs.schemas is not None:
                await codecs.schemas.prepare_writers(key, value)
            encoded_key = key if isinstance(key, bytes) else codecs.encode_key(key)
            encoded = value if isinstance(value, bytes) else codecs.encode_value(value)
        else:
            encoded_key, encoded, headers = described.serialize_record(key, value, headers)
        timestamp_ms = None if timestamp is None else round(timestamp * 1000)
        listed = (
            None
            if headers is None
            else [*(headers.items() if isinstance(headers, Mapping) else headers)]
        )
        return PendingRecord(
            name,
            None if key is None else encoded_key,
            None if value is None else encoded,
            partition,
            timestamp_ms,
            listed,
        )

    # -- progress --

    async def settle(self) -> None:
        """Wait until every record in the app's input topics is processed and committed.

        This includes records that the app sends to its own input topics. Records that were fed
        together are committed together, unless one of them fails. If `Stream.take` is waiting to
        fill a list, this call waits until its `within` timeout has passed on the wall clock.

        Raises:
            WorkerFailed: A real worker would have exited.
            TimeoutError: Processing took longer than `settle_s`. The message lists the remaining
                records.
        """
        try:
            async with asyncio.timeout(self._settle_s):
                await self._adopt_new_matches()
                while not self._is_all_input_committed():
                    await self._wait_for_processing()
                    may_wait = self._runtime.context.mode.waits_for_full_lists
                    if not may_wait and release_lists(self._runtime.gate):
                        await self._wait_for_processing()
                    if self._waits_only_for_sinks():
                        continue  # A commit would forget how long the paused inputs were idle.
                    possible = self._runtime.graph.flow.possible
                    await self._commit_current_epoch()
                    if self._runtime.graph.flow.possible < possible:
                        await self._commit_current_epoch()  # Watermarks now wait for fewer topics.
                    if self._is_all_input_committed():
                        await self._propagate_watermarks()
        except TimeoutError as error:
            raise TimeoutError(self._format_timeout_message()) from error

    async def advance(self, seconds: float) -> None:
        """Move the test clock forward, so that windows close and event-time timers fire.

        The call simulates a period in which all topics are idle. It then waits until all results
        are committed, as `settle` does. Records that are fed later without a timestamp get the
        advanced time. `@app.timer` and `Stream.take` are not affected.

        Args:
            seconds: The length of the idle period. Event time advances only if the period is at
                least as long as the setting `idle_after_ms`.

        Raises:
            ConfigError: `seconds` is negative.
            WorkerFailed: A real worker would have exited.
            TimeoutError: Processing took longer than `settle_s`.
        """
        if seconds < 0:
            raise ConfigError(f"Time cannot be advanced by {seconds} s: it can only move forward.")
        watermarks, before = self._runtime.tasks.watermarks, list[WatermarkState]()
        moves_windows = seconds * 1000 >= self._runtime.context.settings.idle_after_ms
        await self._commit_epoch_with_retries()  # from here on every partition is known to be idle
        if moves_windows:
            backdate_idle_partitions(watermarks, self._runtime.graph)
        self._pending_advance_ms = round(seconds * 1000)
        await self._commit_epoch_with_retries()
        while moves_windows and self._app_consumes_own_output and self._get_watermarks() != before:
            before = self._get_watermarks()
            await self.settle()
            backdate_idle_partitions(watermarks, self._runtime.graph)
            await self._commit_epoch_with_retries()
        await self.settle()

    async def finish(self) -> None:
        """Simulate the end of the input, as `worker --until-end --close-all` does.

        This delivers the incomplete lists of `Stream.take`, closes all windows of tables that have
        a grace period, and fires timers.

        Raises:
            WorkerFailed: A real worker would have exited.
            TimeoutError: Processing took longer than `settle_s`.
        """
        await self._adopt_new_matches()
        await self._wait_for_processing()  # Records that were fed together belong to one epoch.
        bounded_run = self._runtime.bounded_run
        bounded_run.until = WorkerExitCondition.CLOSED
        job = asyncio.ensure_future(bounded_run.run_to_end())
        try:
            while not job.done():
                await self._commit_current_epoch()
                await asyncio.wait({job}, timeout=_STEP_S)
                self._raise_if_failed()
        finally:
            job.cancel()
        await job
        await self.settle()

    async def until[T](self, waited_for: Awaitable[T]) -> T:
        """Keep processing and committing until an awaitable is done, and return its result.

        Args:
            waited_for: An awaitable that depends on commits, such as `agent.ask(...)`.

        Raises:
            WorkerFailed: A real worker would have exited.
            TimeoutError: The awaitable was not done within `settle_s`.
        """
        job = asyncio.ensure_future(waited_for)
        try:
            async with asyncio.timeout(self._settle_s):
                while not job.done():
                    await self.settle()
                    await asyncio.wait({job}, timeout=_CHECK_INTERVAL_S)
        finally:
            job.cancel()
        return job.result()

    async def _wait_for_processing(self) -> None:
        """Wait until all records are processed, or processing has stalled."""
        idle_steps, before = 0, self._get_agent_read_positions()
        while idle_steps < _IDLE_STEPS_MAX:
            await asyncio.sleep(_STEP_S)
            self._raise_if_failed()
            if self._runtime.inbox.is_open and not self._compute_lag(self._get_processed_offsets()):
                return
            positions = self._get_agent_read_positions()
            intake = self._runtime.intake
            # A call that lacks a table entry needs a commit to see it.
            if self._runtime.calls.is_busy and not intake.merged.entry_waits:
                idle_steps = 0  # their records belong to this epoch
            idle_steps, before = (idle_steps + 1 if positions == before else 0), positions

    @property
    def _app_consumes_own_output(self) -> bool:
        graph = self._runtime.graph
        return bool(graph.origins or graph.find_internal_topic_sources())

    async def _propagate_watermarks(self) -> None:
        """Commit repeatedly until the watermarks stop advancing.

        This is needed if the app reads topics that it also writes, such as repartition topics. Each
        commit carries a watermark across one such topic, so a chain of them takes several commits.
        """
        before = list[WatermarkState]()
        while self._app_consumes_own_output and self._get_watermarks() != before:
            before = self._get_watermarks()
            await self._commit_current_epoch()

    def _get_watermarks(self) -> list[WatermarkState]:
        return [task.watermarks for _, task in sorted(self._runtime.tasks.open.items())]

    async def _commit_epoch_with_retries(self) -> None:
        """Process and commit all pending records, then commit once more to advance watermarks.

        If the extra commit is aborted, the new watermarks are lost. Both steps are then repeated.
        """
        machine = self._runtime.inbox.machine
        while True:
            await self.settle()
            attempt_id = machine.attempt_id
            await self._commit_current_epoch()
            # An aborted transaction loses the watermarks that it carried, so both steps repeat.
            if machine.attempt_id == attempt_id:
                return

    async def _commit_current_epoch(self) -> None:
        """Commit the records that have been processed.

        Nothing is committed while the worker is taking over partitions or aborting a transaction.
        """
        await self._runtime.tasks.watermarks.poll_upstream()
        # Only after that check, which shows how long the sources of a topic were idle before.
        self._log.clock.ahead_ms += self._pending_advance_ms
        self._pending_advance_ms = 0
        inbox = self._runtime.inbox
        if inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            ended = asyncio.ensure_future(inbox.settled.wait())
            try:
                while not ended.done():
                    await asyncio.wait({ended}, timeout=_CHECK_INTERVAL_S)
                    self._raise_if_failed()
            finally:
                ended.cancel()

    def _get_agent_read_positions(self) -> list[tuple[int, int, int]]:
        """Return how far each agent has read, in order to detect whether processing advances."""
        return [(sum(c.done.values()), c.index, c.in_progress) for c in self._runtime.gate.cursors]

    def _get_processed_offsets(self) -> dict[Partition, int]:
        """Return the offset up to which all agents have processed each partition."""
        intake = self._runtime.intake
        return {
            each: min((cursor.done.get(each, 0) for cursor in intake.get_cursors(each)), default=0)
            for each in self._get_owned_partitions()
        }

    def _get_owned_partitions(self) -> frozenset[Partition]:
        poll = cast("MemoryConsumer | None", self._runtime.intake.poll)
        return frozenset() if poll is None else poll.owned

    def _compute_lag(self, positions: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return how many records each partition has beyond its offset in ``positions``.

        Partitions without such records are omitted.
        """
        left = {
            each: self._log.end(each) - positions.get(each, 0)
            for each in self._get_owned_partitions()
        }
        return {each: records for each, records in left.items() if records > 0}

    def _waits_only_for_sinks(self) -> bool:
        committed = self._runtime.inbox.machine.committed_offsets
        return bool(self._runtime.epochs.paused.callbacks) and not self._compute_lag(committed)

    def _is_all_input_committed(self) -> bool:
        runtime = self._runtime
        self._raise_if_failed()
        inbox, sender = runtime.inbox, runtime.sender
        committed = inbox.machine.committed_offsets
        return (
            not inbox.events
            and not runtime.set_up.is_subscribing
            and self._get_owned_partitions() <= committed.keys()
            and (inbox.is_open or not self._get_owned_partitions())
            and not self._compute_lag(committed)
            and not sender.waiting
            and not runtime.epochs.paused.callbacks
            and not any(task.has_due_left for task in runtime.tasks.open.values())
            and not runtime.epochs.work.has_effects()
        )

    def _format_timeout_message(self) -> str:
        behind = self._compute_lag(self._runtime.inbox.machine.committed_offsets)
        left = [f"{p.topic}[{p.number}]: {records}" for p, records in sorted(behind.items())]
        return (
            f"Not everything was processed and committed within {self._settle_s} s. Records left: "
            f"{', '.join(left) or 'none'}. Check for an agent that is blocked, a take() that is "
            "waiting for more records (call finish() instead), or a record that is retried forever."
        )

    # -- output --

    @property
    def diagnostics(self) -> list[Diagnostic]:
        """The probable mistakes that the app has shown up to the last commit, without `advice`."""
        return [each for each in self._runtime.context.diagnostics.found if not each.is_advice]

    @property
    def advice(self) -> list[Diagnostic]:
        """The warnings about code that may well be right. Any release can add to this list."""
        return [each for each in self._runtime.context.diagnostics.found if each.is_advice]

    def outputs(self, topic: str | Topic) -> list[Record]:
        """Return the committed records of a topic, ordered by partition and offset.

        The rows in the topic `sink-...` of a sink are in the order in which the sink would apply
        them, so the last row of a key is the one that stays.

        Args:
            topic: A topic or a topic name.
        """
        name = str(topic)
        if name in self._sink_topics:
            records = [record for each, record in self._log.arrived(0) if each == name]
        else:
            records = self._log.records(name)
        return [
            each._replace(headers=each.headers[:-1])
            if each.headers and each.headers[-1][0] == SORT_HEADER
            else each
            for each in records
        ]

    def arrived(self, start: int = 0) -> list[tuple[str, Record]]:
        """Return `(topic name, record)` pairs of all topics in order of arrival.

        The list contains all committed records, including input and changelog records.

        Args:
            start: The number of records to skip at the beginning.
        """
        return self._log.arrived(start)

    def table(self, name: str) -> dict[Any, Any]:
        """Return the committed entries of a table as a dict.

        Args:
            name: The table's name. The keys of a windowed table are `(key, (start, end))`.

        Raises:
            ConfigError: The app has no table with this name.
        """
        tables = self._app.tables
        if name not in tables:
            known = ", ".join(sorted(tables)) or "none"
            raise ConfigError(f"The app has no table {name!r}. Its tables: {known}.")
        return dict(tables[name].items())


def _replace_sinks_with_topics(app: Any) -> set[str]:
    """Replace the agents' sinks with in-memory topics for their rows, and return those topics."""
    topics = set[str]()
    rows = DisplayRowCodec()
    for agent in app.agents.values():
        replaced = [*agent.participants, *agent.outbox_sinks]
        agent.participants.clear()
        agent.outbox_sinks.clear()
        for sink in replaced:
            name = f"sink-{sink.label or sink.name}"
            topics.add(name)
            if isinstance(sink, sinks.Kafka):
                agent.add_sink(_create_record_forwarder(app, sink, name))
            else:
                agent.add_sink(app.topic(name, value_serializer=rows))
        if replaced:
            _watch_keys(agent, replaced)
    return topics


def _watch_keys(agent: Any, replaced: Sequence[Any]) -> None:
    """Check the keys of an agent's rows as if they still went to the ``replaced`` sinks."""
    send = agent.send_to_faust_sinks
    upserts = get_runtime(agent.app).sink_rows.upserts
    upserts.replaced[agent.name] = replaced

    async def send_and_watch(value: object, reader: Any = None) -> None:
        await send(value, reader)
        for sink in replaced:
            if (watch := upserts[sink.name]) is not None:
                watch.add(value, reader.get_in_flight() if reader else find_delivered_records())

    agent.send_to_faust_sinks = send_and_watch


def _create_record_forwarder(app: Any, sink: sinks.Kafka, name: str) -> Callable[[object], object]:
    """Return a function that sends the records of a Kafka sink to the in-memory topic ``name``."""
    serializer = OfflineRecordSerializer(app, sink)
    topic = app.topic(name, key_serializer="raw", value_serializer="raw", partitions=1)

    async def forward_records(value: object) -> None:
        for each in serializer.serialize(value):
            at_s = None if each.timestamp_ms is None else each.timestamp_ms / 1000
            await topic.send(key=each.key, value=each.value, headers=each.headers, timestamp=at_s)

    return forward_records
