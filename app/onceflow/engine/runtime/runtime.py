"""Starts and stops the engine of an application. Exactly-once depends on the order."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from platform import python_version
from typing import Any

from faust.types import AppT

from onceflow.columns.arrow import load_if_imported
from onceflow.decisions.rescale import Stage
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.concurrency import concurrently
from onceflow.engine.clients.topic_creation import DEAD_LETTERS
from onceflow.engine.event_time.punctuation import Punctuator
from onceflow.engine.execution.external_call_guard import CallGuard
from onceflow.engine.execution.input_partition import HeldBy
from onceflow.engine.failures.failure_handler import options_of
from onceflow.engine.runtime.background_tasks import BackgroundTasks
from onceflow.engine.runtime.bounded_run import BoundedRun
from onceflow.engine.runtime.query_lookup import look_up
from onceflow.engine.runtime.query_service import Queries
from onceflow.engine.runtime.repartition_names import check_names
from onceflow.engine.runtime.stall_detection import StandstillWatch
from onceflow.engine.runtime.status_collector import StatusCollector
from onceflow.engine.runtime.topology_description import standing_still, warn_of_left
from onceflow.engine.runtime.upgrade_watcher import SuccessionWatch
from onceflow.engine.runtime.wiring import Parts
from onceflow.engine.stores.query_lookup import LookupClient
from onceflow.engine.stores.topic_materialization import let_wait
from onceflow.engine.topology.agent_inspection import topic_names
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, ConfigError, DataAtRisk
from onceflow.http.access_control import Protection
from onceflow.http.query_api import Workers
from onceflow.http.query_handoff import Answering
from onceflow.http.server import AddressOrigin, HttpAddress, HttpServer, Served
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.admin import MetadataCache
from onceflow.kafka.configuration import librdkafka_version
from onceflow.limits import (
    ADMIN_S_MAX,
    COORDINATOR_STOP_S,
    POLL_ALIVE_S,
    TRIM_INTERVAL_S,
    YOUNG_OBJECTS_MAX,
)
from onceflow.observe import catalogue
from onceflow.observe.health import Heartbeat, TaskState, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, announce, bind_process
from onceflow.settings import Settings

log = EventLogger(__name__)

_IDLE_S = 4.0
"""How often a worker looks after itself where nothing comes: before `standstill.LOOK_S_MAX`, or
some of the time for which work has waited would not count."""

_MEASURED_S = 1.0
"""For so long what was measured serves all who read it."""

_UNREAD_S = 60.0
"""How often it is measured unread. Should the event loop get stuck, that is what can be shown."""


def punctuator_of(app: AppT) -> Punctuator | None:
    """Return what a reader has to ask before each record; None if the app has no need of it."""
    punctuator = runtime_of(app).punctuator
    return punctuator if punctuator.is_needed else None


def runtime_of(app: AppT) -> Runtime:
    """Return the runtime of an app whose broker is ``onceflow://``."""
    return components_of(app)[Runtime]


class Runtime(Parts):
    """Starts, measures and stops the engine of one app in this process."""

    def __init__(
        self,
        app: AppT,
        bootstrap_servers: str,
        settings: Settings,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        super().__init__(app, bootstrap_servers, settings, replication_factor)
        self.tune_process: Callable[[], None] = _tune
        self.ending = BoundedRun(self)
        self.queries = Queries(self)
        self.status = StatusCollector(self, self.queries)
        self.standstill = StandstillWatch(self)
        self.call_guard = CallGuard(self.context, self.gate.loop)
        self.background = BackgroundTasks(self.context)
        self.succession_watch = SuccessionWatch(self)
        self.claim_checks.append(self.succession_watch.claiming)
        self.lookup_client = LookupClient(self.gate.loop, partial(look_up, self.queries.answer))
        self.components.register(self, self.lookup_client)
        self._trimmed_s = self._looked_s = 0.0
        self._measured_s = float("-inf")
        self._seen: tuple[int, frozenset[Partition]] | None = None
        self._has_looked_behind = False
        self._http: HttpServer | None = None

    async def start_worker(self) -> None:
        """Start clients, sinks and threads, and create the driver of the commit protocol."""
        self.context.show(WorkerState.STARTING)
        self.gate.loop.bind()
        self.app.exit_stack.callback(self._end_calls)
        # The application may have been imported long ago, in the process that forked this one.
        self._trimmed_s = env.monotonic()
        for source in Heartbeat:
            self.context.health.beat(source)
        for table in self.state_registry.tables():
            table.check_declared()
        name = self.stores.lasting_name.take(self.context.settings.worker_id)
        self.context.settings = self.context.settings.model_copy(update={"worker_id": name})
        self.name_lines()
        self.status.identify()
        self._serve()
        self.context.metrics.update(
            catalogue.BUILD_INFO,
            1,
            self.app.conf.id,
            self.context.settings.worker_id or "",
            version("onceflow"),
            python_version(),
            librdkafka_version(),
        )
        policy = self.failures.policy
        policy.default = options_of(self.context.settings)
        for name, agent in self.app.agents.items():
            policy.options[name] = options_of(
                self.context.settings, agent.policy, agent.retries_max, agent.retry_backoff_ms
            )
            if self.context.has_event_time and _regroups(agent):
                self.context.regrouping.add(name)
            if agent.after:
                let_wait(agent, self.state_registry.sources(), self.inflow.waits)
            if agent.ahead is not None:
                agent.call_ahead(self.inflow.calls)
        self.branches.end_transactions(self.stores.lives.dead())
        self.membership.connect()
        topics = {*self.declarations.plans, self.positions.topic, self.context.dead_letter_topic}
        await self.clients.start(
            topics.union(self._leader_topics, self.context.other_names.values())
        )
        await check_names(self.context, self.clients)
        await self._look_at_growth()
        await self.succession_watch.begin()
        self._apply_roles()
        await self.inflow.schemas.start()
        await self.ledger.start(self.clients)
        await self.participants.start()
        await self.outbox_sinks.open()
        traced = () if self.tracing.traces is None else (self.tracing.traces,)
        self.make_epochs(self.status, self.queries, *traced)
        self.status.start()
        self.sender.in_worker = True
        self.sender.arrived = self.inbox.awake.set
        self.sender.missing = self.context.fail
        self.tune_process()
        log.info(
            LogEvent.WORKER_STARTED,
            app=self.app.conf.id,
            brokers=self.clients.config.bootstrap_servers,
            version=version("onceflow"),
            librdkafka=librdkafka_version(),
            directory=str(self.stores.directory),
        )
        page = "" if self._http is None else f" Status page: {self._http.url}"
        where = self.clients.config.bootstrap_servers
        announce(
            f"{self.app.conf.id} is running against Kafka at {where}.{page}  Press Ctrl-C to stop."
        )

    def _apply_roles(self) -> None:
        """Adapt external calls, background tasks and the status to this role and all later ones."""
        self.background.restrict_leader()
        self.app.exit_stack.callback(self.call_guard.close)
        for part in (self.inflow.calls, self.call_guard, self.background, self.status):
            part.apply_role()
            self.context.succession.on_adopted.append(part.apply_role)

    def _end_calls(self) -> None:
        """Fail the sends and calls that still wait when the application's tasks have stopped."""
        error = self.context.ended or ApplicationEnded(
            f"The application {self.app.conf.id} has stopped in this process. It no longer sends "
            "records or serves queries. Call it only while it is running."
        )
        self.sender.end(error)
        self.gate.loop.close(str(error))

    async def _look_at_growth(self) -> None:
        """Find out whether the application is getting more partitions."""
        growth = self.context.growth = await self.positions.growth()
        if growth is None:
            return
        if growth.stage in (Stage.MOVING, Stage.RETURNING):
            raise DataAtRisk(
                f"A rescale of {self.app.conf.id} is redistributing its state. No records were "
                "processed. Wait for 'onceflow rescale' to finish. If it was interrupted, run it "
                "again with the same arguments. See app/docs/rescaling.md."
            )
        if self.context.is_settling and self.ending.is_cut_short:
            raise ConfigError(
                f"A rescale is not finished: the new partitions of {', '.join(growth.topics)} are "
                "not read yet, so a bounded run would close windows without their records. No "
                "records were processed. Run 'onceflow rescale' again with --execute to finish the "
                "rescale first. See app/docs/rescaling.md."
            )
        self.clients.admin.counts = growth.counts
        if self.context.is_settling:
            log.warning(
                LogEvent.PARTITIONS_SETTLING,
                topics={name: [at.before, at.count] for name, at in growth.topics.items()},
                meaning="a rescale is not finished: the new partitions are not read yet, and the "
                "watermark does not advance",
                action="run 'onceflow rescale' again with --execute once it reports that the new "
                "partitions have settled",
            )

    def name_lines(self) -> None:
        """Add the names of this app and worker to all later log lines."""
        bind_process(
            app=self.app.conf.id,
            worker_id=self.context.settings.worker_id or "-",
            incarnation=self.context.incarnation,
        )

    def stopping(self) -> None:
        """Mark the worker as stopping; further calls do nothing."""
        if not self.context.is_stopping:
            self.context.is_stopping = True
            self.context.show(WorkerState.STOPPING)
            self.inflow.calls.cancel(self.membership.assigned)
            log.info(LogEvent.WORKER_STOPPING, partitions=len(self.membership.assigned))

    def _serve(self) -> None:
        """Start the HTTP server for the status page, metrics and probes, unless it is disabled."""
        address = self.context.settings.http_address
        if address is None:
            return
        explicit = self.context.settings.is_explicit("http")
        origin = AddressOrigin.EXPLICIT if explicit else AddressOrigin.DEFAULT
        settings = self.context.settings
        protection = Protection.of(
            token=settings.http_token,
            token_file=settings.http_token_file,
            tls_cert=settings.http_tls_cert,
            tls_key=settings.http_tls_key,
            exposure=settings.http_exposure,
            state_token_file=settings.http_state_token_file,
        )
        if protection.shows_token(settings.http_advertised or ""):
            log.warning(
                LogEvent.ROWS_IN_CLEAR,
                url=settings.http_advertised,
                action="advertise an https:// URL, or set http_exposure=allow if the network is "
                "trusted",
            )
        self._http = HttpServer(
            HttpAddress(address.host, address.port, origin),
            Served(
                self.context.metrics,
                self.context.health,
                self.context.board,
                Answering(loop := asyncio.get_running_loop(), self.queries.take),
                lambda: asyncio.run_coroutine_threadsafe(self._measure_read(), loop),
            ),
            protection,
        )
        self._http.start()
        self.context.http_url = settings.http_advertised or self._http.url_for_others
        if protection.rows_token:
            self.queries.workers = Workers(protection.rows_token, settings.http_tls_ca)

    @property
    def _leader_topics(self) -> list[str]:
        """The topic of Faust's leader election, unless that is disabled."""
        conf = self.app.conf
        return [] if conf.topic_disable_leader else [conf.id + LEADER_SUFFIX]

    async def declare_topics(self) -> None:
        """Create the missing topics that are known before the subscription, concurrently."""
        declarations = self.declarations
        changelogs = {
            source.changelog_topic_name: source for source in self.state_registry.sources()
        }
        for name in sorted(changelogs.keys() & declarations.existing):
            # If one does not fit, the worker stops before it has created anything.
            await changelogs[name].changelog_topic.maybe_declare()

        async def declare_changelogs() -> None:
            await concurrently(*[s.changelog_topic.maybe_declare() for s in changelogs.values()])
            await self.stores.identify()

        declarations.plans[self.context.dead_letter_topic] = DEAD_LETTERS
        if self.app.conf.topic_allow_declare:
            await concurrently(
                *map(declarations.declare_own, self._leader_topics),
                declare_changelogs(),
                declarations.declare_named(),
                self.positions.declare(),
            )
        else:
            await declare_changelogs()

    async def describe_topics(self, names: list[str]) -> list[str]:
        """Create missing topics; pin the ids of subscribed topics, outboxes and changelogs.

        Returns:
            the topics that can be read: without those of agents that stand still.

        Raises:
            NameRefused: a topic cannot exist, and not only agents need it, or the run is bounded.
        """
        declarations = self.declarations
        await declarations.declare_named()
        if declarations.impossible:
            if self.ending.is_cut_short:  # the run would end without them
                raise next(iter(declarations.impossible.values()))
            unread = standing_still(self, declarations.impossible)
            names = [name for name in names if name not in unread]
        await declarations.require(names)
        if self.failures.policy.writes_letters or self.outbox_sinks.writes_letters:
            await declarations.require_dead_letters(self.context.dead_letter_topic)
        for name in names:
            self.context.partition_counts[name] = self.declarations.partition_counts[name]
            self.context.metrics.update(catalogue.RECORD_FAILURES, 0, name)
            self.context.metrics.update(catalogue.DEAD_LETTERS, 0, name)
        self.inflow.waits.check_counts(self.context.partition_counts)
        outboxes = await self.outbox_sinks.declare()
        await self.positions.declare()
        await self.topic_watch.begin(names, outboxes)
        await self.positions.subscribed(names)
        self.clients.admin.bound_s = ADMIN_S_MAX
        self.clients.admin.cache = MetadataCache()  # Takeovers must see the topics as they are.
        # A worker that cannot write must not join the group.
        await self.clients.producers_ready()
        self.outbox_sinks.start()
        return names

    def watch(self) -> None:
        """Watch the threads, and do what is due; called about once a second."""
        poll, now_s = self.inflow.poll, env.monotonic()
        if poll is not None and poll.heartbeat_age_s < POLL_ALIVE_S:
            self.context.health.beat(Heartbeat.POLL)
        self.clients.serve()
        self.context.health.disconnected(self.membership.outage)
        self.topic_watch.measure(now_s)  # also while idle: it notices paused agents
        seen = self.inbox.machine.commit_epoch, self.membership.assigned
        if self.epochs.is_idle() and seen == self._seen and now_s - self._looked_s < _IDLE_S:
            return
        self._seen, self._looked_s = seen, now_s
        self._tidy_up()
        self.tasks.heartbeat()
        self.standstill.check(now_s)
        self.status.sample()
        self._measure_after(_UNREAD_S)

    async def _measure_read(self) -> None:
        """Measure for somebody who reads."""
        if self.inbox.is_running:
            self._measure_after(_MEASURED_S)

    def _measure_after(self, age_s: float) -> None:
        if env.monotonic() - self._measured_s > age_s:
            self.measure()

    def measure(self) -> None:
        """Update gauges and the status page."""
        self._measured_s = env.monotonic()
        update, poll = self.context.metrics.update, self.inflow.poll
        if poll is not None:
            update(catalogue.POLL_INTERVAL, poll.heartbeat_age_s)
            update(catalogue.RECORDS_IN_FLIGHT, poll.flight.records)
            update(catalogue.IN_FLIGHT_BYTES, poll.flight.size_bytes)
        self.epochs.two_phase.measure()
        tasks = self.context.health.tasks_by_state()
        for state in TaskState:
            update(catalogue.TASKS, tasks[state], catalogue.ACTIVE_ROLE, state)
        self.tasks.measure()
        for clock in self.tasks.clocks.shown():
            if clock.clock_s is not None:
                update(catalogue.EVENT_CLOCK, clock.clock_s, *clock.partition)
        held = self.inflow.held(HeldBy.TABLES)
        for topic in self.inflow.waits.waits:
            records = sum([at.waiting for at in held if at.partition.topic == topic])
            update(catalogue.RECORDS_WAITING, records, topic)
        self.inflow.calls.measure()
        self.status.measure()

    def _tidy_up(self) -> None:
        """Delete processed records of repartition topics, whose retention is unlimited.

        When this first runs, all streams have begun to read. So unread records have no reader.
        """
        now_s = env.monotonic()
        if now_s - self._trimmed_s < TRIM_INTERVAL_S:
            return
        self._trimmed_s = now_s
        if not self._has_looked_behind:
            self._has_looked_behind = True
            asyncio.ensure_future(warn_of_left(self)).add_done_callback(_tidied_up)
        done = {
            partition: offset
            for partition, offset in self.inbox.machine.committed_offsets.items()
            if partition.topic in self.context.repartition_topics and offset > 0
        }
        if done:
            task = asyncio.ensure_future(self.moments.delete_read(done))
            task.add_done_callback(_tidied_up)

    async def stop(self) -> None:
        """Stop all parts, threads and clients; the next owner repeats uncommitted records."""
        await self.succession_watch.stop()
        await self.status.stop()
        await self.queries.stop()
        if self.inbox.is_running:
            await self.inbox.end()
        await self.inflow.calls.stop()
        self.context.schemas.close()
        await self.replicas.stop()
        await self.outbox_sinks.stop()
        await self.tasks.close_all()
        await self.participants.stop()
        if self.ledger.records is not None:
            await self.ledger.records.stop(COORDINATOR_STOP_S)
        await self.clients.stop()
        if self.context.ended is not None:
            self.stores.lives.release()
        elif self.inbox.stopped.is_set():
            self.stores.lives.end()
        self.stores.lasting_name.release()
        self.context.metrics.statistics.forget("consumer")
        if (
            self._http is not None and self.context.ended is None
        ):  # else it says why, with the process
            self._http.stop()
        if self.inbox.is_running:
            log.info(LogEvent.WORKER_STOPPED)


def _tidied_up(task: asyncio.Task[Any]) -> None:
    """Log a failure; it only costs disk space, or a warning."""
    if not task.cancelled() and task.exception() is not None:
        log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(task.exception()))


def _regroups(agent: Any) -> bool:
    """Return whether an agent reads a topic, and may send its records on to a topic of others."""
    is_read = bool(topic_names(agent.channel)) and not agent.isolated_partitions
    return is_read and agent.mentioned.may_feed_others


def _tune() -> None:
    """Make full garbage collections rare, and exclude the objects made at import time."""
    load_if_imported()
    gc.collect(1)  # older objects were collected while their number grew
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX, 50, 50)
