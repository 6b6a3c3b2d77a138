"""Starts and stops the engine of an application.

The exactly-once guarantee depends on the order of the steps.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from importlib.metadata import version
from platform import python_version
from typing import TYPE_CHECKING, Any

# Programs that import only aiohttp have always found this submodule loaded.
import aiohttp.web  # noqa: F401 # pyright: ignore[reportUnusedImport]
from faust.types import AppT

from onceflow.columns.lazy_pyarrow import preload_arrow_if_imported
from onceflow.decisions.rescale_plan import SECOND_RUN_ADVICE, RescaleStage, RescaleState
from onceflow.engine.calls.earlier_offsets import find_first_kept_offset
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.concurrent_requests import run_concurrently
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.external_call_guard import ExternalCallGuard
from onceflow.engine.failures.django_connections import install_django_connection_renewal
from onceflow.engine.failures.failure_options import resolve_failure_options
from onceflow.engine.failures.sqlalchemy_connections import install_sqlalchemy_connection_renewal
from onceflow.engine.metadata import kinds
from onceflow.engine.output.background_work import install_agent_job_marking
from onceflow.engine.punctuation.punctuation import DueCallbackPunctuator
from onceflow.engine.queries.query_service import QueryService
from onceflow.engine.queries.table_lookup import TableLookups
from onceflow.engine.runtime.background_tasks import BackgroundTaskController
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.deployment_refusal import refuse_harmful_deployment
from onceflow.engine.runtime.final_lists import FinalListReleaser
from onceflow.engine.runtime.first_start import check_first_start
from onceflow.engine.runtime.key_order_rollout import (
    wait_for_key_order_rollout,
)
from onceflow.engine.runtime.lifespan import LifespanRunner
from onceflow.engine.runtime.partition_count_planning import look_up_and_plan_partition_counts
from onceflow.engine.runtime.program_checks import (
    check_declarations,
    check_partition_counts,
    check_pending_records,
    check_standby_copy,
)
from onceflow.engine.runtime.repartition_topic_names import (
    check_repartition_names,
    choose_stream_topic_names,
    report_shared_topics,
)
from onceflow.engine.runtime.stall_detection import WorkerStallMonitor
from onceflow.engine.runtime.status_collector import StatusCollector
from onceflow.engine.runtime.stop_at_end_of_input import BoundedRunDriver
from onceflow.engine.runtime.topic_advice import report_topic_advice
from onceflow.engine.runtime.topology_description import (
    find_blocked_input_topics,
    report_orphaned_records,
)
from onceflow.engine.runtime.wait_chain import LongWaitReporter
from onceflow.engine.stores.table_lookup import LookupClient
from onceflow.engine.stores.topic_materialization import make_agent_wait_for_tables
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.watermarks.watermark_status import iter_watermark_statuses
from onceflow.environment import env
from onceflow.errors import ApplicationEnded, ConfigError, DataAtRisk, OnceflowError
from onceflow.http.access_control import HttpSecurity
from onceflow.http.query_api import QueryClient
from onceflow.http.query_thread_bridge import WorkerQueryReceiver
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.admin import MetadataCache
from onceflow.kafka.configuration import librdkafka_version
from onceflow.limits import (
    ADMIN_S_MAX,
    COORDINATOR_STOP_S,
    OUTAGE_AT_STOP_S,
    TRIM_INTERVAL_S,
    YOUNG_OBJECTS_MAX,
)
from onceflow.observe import metric_definitions
from onceflow.observe.health import HeartbeatSource, TaskState, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, bind_process_log_keys, print_to_console
from onceflow.settings import Settings

if TYPE_CHECKING:
    from onceflow.http.server import HttpServer

log = EventLogger(__name__)

POLL_ALIVE_S = 5.0
"""The Kafka poll thread counts as stalled if its loop has not run for this long.

The loop normally runs at least 10 times a second.
"""


_IDLE_S = 4.0
"""How often, in seconds, an idle worker runs its housekeeping, including the stall check.

The stall detector counts at most `CHECK_GAP_S_MAX` seconds between two checks. This interval must
be shorter, or stalls would be underestimated.
"""

_METRICS_FRESH_S = 1.0
"""How long measurements are cached, in seconds.

Within this time, requests for the metrics or the status page reuse the last measurements.
"""

_METRICS_REFRESH_S = 60.0
"""How often, in seconds, metrics are updated even if no client requests them.

If the event loop later hangs, recent values are then still available.
"""


def get_punctuator(app: AppT) -> DueCallbackPunctuator | None:
    """Return the punctuator, or None if the app does not need one.

    The punctuator fires due windows and timers between records.
    """
    punctuator = get_runtime(app).punctuator
    return punctuator if punctuator.is_needed else None


def get_runtime(app: AppT) -> EngineRuntime:
    """Return the runtime of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[EngineRuntime]


class EngineRuntime(EngineComponents):
    """Starts and stops the engine of one app in this process, and updates its metrics.

    Each component is an attribute of `get_runtime(app)`, inherited from `EngineComponents`.
    """

    def __init__(
        self,
        app: AppT,
        bootstrap_servers: str,
        settings: Settings,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        super().__init__(app, bootstrap_servers, settings, replication_factor)
        self.bounded_run = BoundedRunDriver(
            lists=FinalListReleaser(self.gate, self.intake, self.calls),
            context=self.context,
            state_registry=self.state_registry,
            graph=self.graph,
            clients=self.clients,
            get_cursors=self.intake.get_cursors,
            inbox=self.inbox,
            stores=self.stores,
            tasks=self.tasks,
            outbox_sinks=self.outbox_sinks,
            produced=self.produced,
            may_inherit_prepared_txns=lambda: (
                bool(self.participants.handles) and self.membership.is_takeover_pending
            ),
            has_unstored_facts=lambda: (
                self.history.found.had_other_rules and self.membership.is_takeover_pending
            ),
            get_paused_agents=lambda: self.set_up.paused_by_operator,
        )
        self.queries = QueryService(
            context=self.context,
            graph=self.graph,
            state_registry=self.state_registry,
            clients=self.clients,
            offset_backup=self.offset_backup,
            inbox=self.inbox,
            replicas=self.replicas,
            tasks=self.tasks,
            membership=self.membership,
            get_epochs=self.get_epochs,
        )
        self.wait_reporter = LongWaitReporter(self.intake)
        self.status = StatusCollector(self, self.queries)
        self.stall_detector = WorkerStallMonitor(
            context=self.context,
            clients=self.clients,
            gate=self.gate,
            inbox=self.inbox,
            sender=self.sender,
            stores=self.stores,
            intake=self.intake,
            failures=self.failures,
            membership=self.membership,
            get_epochs=self.get_epochs,
        )
        self.call_guard = ExternalCallGuard(self.context, self.gate.loop)
        self.background = BackgroundTaskController(self.context, self.graph)
        self.lifespan = LifespanRunner(self.context)
        self.lookup_client = LookupClient(
            self.gate.loop, TableLookups(self.queries.execute).look_up
        )
        self.components.register(self, self.lookup_client)
        self._trimmed_s = self._housekeeping_s = 0.0
        self._measured_s = float("-inf")
        self._seen: tuple[int, frozenset[Partition]] | None = None
        self._has_checked_orphans = False
        self._has_checked_first_start = False
        self._http: HttpServer | None = None

    async def start_worker(self) -> None:
        """Start clients, sinks and threads, and create the driver of the commit protocol."""
        self._declare()
        if not await self.lifespan.start():
            return
        await self._connect()
        await self._load_history()
        await self._check_deployment()
        await self._open_sinks()
        traced = () if self.tracing.traces is None else (self.tracing.traces,)
        self.create_epoch_driver(self.status, self.queries, *traced)
        self.status.start()
        self.sender.in_worker = True
        if self.context.mode.tunes_process:
            _tune_gc()
        self._log_start()

    def _declare(self) -> None:
        """Prepare the process and the program, which needs no Kafka."""
        self.context.report_state(WorkerState.STARTING)
        self.gate.loop.bind()
        install_django_connection_renewal()
        install_sqlalchemy_connection_renewal()
        install_agent_job_marking()
        self.app.exit_stack.callback(self._fail_pending_calls)
        # The application may have been imported long ago, in the process that forked this one.
        self._trimmed_s = env.monotonic()
        for source in HeartbeatSource:
            self.context.health.record_heartbeat(source)
        self._acquire_worker_id()
        self.bind_log_context()
        self._complete_declarations()
        self.status.publish_identity()
        self._start_http_server()
        worker = self.app.conf.id, self.context.settings.worker_id or ""
        versions = version("onceflow"), python_version(), librdkafka_version()
        self.context.metrics.update(metric_definitions.BUILD_INFO, 1, *worker, *versions)

    async def _connect(self) -> None:
        self.branches.start_early_fencing(self.stores.liveness_files.find_dead_workers())
        topics = {
            *self.topic_creator.plans,
            self.offset_backup.topic,
            self.context.dead_letter_topic,
        }
        await self.clients.start(
            topics.union(self._leader_topics, self.context.topology.other_names.values())
        )
        self.membership.connect()  # Its fetch size depends on the number of brokers.

    async def _load_history(self) -> None:
        """Read what earlier workers and commands have stored."""
        await check_repartition_names(self.context, self.clients)
        await self._load_rescale_state()
        await self.patterns.start()
        await self.upgrade_watcher.load_initial_role()
        await self.history.load()
        await self.clients.check_single_cluster()
        self.edge_observer.load()
        await choose_stream_topic_names(self, self.offset_backup.known_topics)

    async def _check_deployment(self) -> None:
        """Compare the program with its topics and its stored state."""
        await self.rejected_start.release_unused_topics(self.growth)
        await self.growth.check_declared_inputs()
        await look_up_and_plan_partition_counts(self)  # Starting agents create repartition topics.
        retry = self.clients.retry_transient_errors
        await retry(lambda: check_pending_records(self))
        await retry(lambda: refuse_harmful_deployment(self))
        check_standby_copy(self)
        await retry(lambda: report_topic_advice(self))
        self.context.diagnostics.raise_if_refused()

    async def _open_sinks(self) -> None:
        self._subscribe_to_role_changes()
        await self.intake.schemas.start()
        await self.coordinator_reports.start(self.clients)
        await self.participants.start()
        await self.outbox_sinks.open()

    def _log_start(self) -> None:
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
        print_to_console(
            f"{self.app.conf.id} is running against Kafka at {where}.{page}  Press Ctrl-C to stop."
        )

    def _complete_declarations(self) -> None:
        self.state_registry.declare_hidden_state()
        for table in self.state_registry.list_tables():
            table.validate_declaration()
        self.context.topology.may_sort = self.graph.may_sort()
        check_declarations(self)
        self.context.diagnostics.raise_if_refused()
        self._configure_agents()

    def _acquire_worker_id(self) -> None:
        settings = self.context.settings
        domain = (settings.failure_domain or env.hostname()) if settings.standby_replicas else ""
        name = self.stores.static_member_id.acquire(settings.worker_id, domain)
        self.context.settings = settings.model_copy(update={"worker_id": name})

    async def _read_rescale_before_joining(self) -> RescaleState | None:
        self.context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
        return await self.offset_backup.read_rescale_state()

    async def join_group(self, topics: list[str]) -> None:
        """Subscribe to ``topics``, after a warm-up if the application has standby replicas."""
        if not self._has_checked_first_start:
            await check_first_start(self)
            self._has_checked_first_start = True
        await self.clients.retry_transient_errors(
            lambda: report_shared_topics(self.context, self.clients)
        )
        self.context.diagnostics.raise_if_refused()
        has_warmed_up = await self.standbys.start()
        if await wait_for_key_order_rollout(self) or has_warmed_up:
            if self.context.is_stopping:
                return
            # Commands cannot see a worker that is no member yet. Takeovers check the topics.
            rescale = await self.clients.retry_transient_errors(self._read_rescale_before_joining)
            if rescale != self.context.rescale:
                raise OnceflowError(
                    f"A rescale of {self.app.conf.id} ran while this worker was warming up. No "
                    "records were processed. Start the worker again."
                )
            await self.clients.retry_transient_errors(lambda: check_pending_records(self))
        await self.membership.subscribe(topics)

    def _configure_agents(self) -> None:
        """Apply the options of each agent.

        These are the error policy, the tables to wait for (``after=``) and async I/O
        (``ahead=``). If the app uses event time, also remember which agents may repartition
        records.
        """
        policy = self.failures.policy
        failures_max = self.context.mode.outage_failures_max
        policy.default = resolve_failure_options(
            self.context.settings, outage_failures_max=failures_max
        )
        for name, agent in self.app.agents.items():
            policy.options[name] = resolve_failure_options(
                self.context.settings,
                agent.policy,
                agent.retries_max,
                agent.retry_backoff_ms,
                agent.transient,
                failures_max,
            )
            if self.context.topology.has_event_time and _may_repartition(agent):
                self.context.topology.pending_repartitions.add(name)
            if self.graph.may_subscribe_later(name):
                self.context.topology.starting_agents.add(name)
            make_agent_wait_for_tables(
                agent, self.state_registry.list_state_sources(), self.intake.waits
            )
            if agent.key_order is not None:
                self.calls.add_runner(agent.key_order.create_runner(), agent.channel.topics)
            if agent.ahead is not None:
                agent.register_async_calls(self.calls)
        if threads := sum(each.concurrent_calls_max for each in self.app.agents.values()):
            env.grow_default_executor(asyncio.get_running_loop(), threads)

    def _subscribe_to_role_changes(self) -> None:
        """Notify the components of this version's blue/green upgrade role.

        They are notified now, and again whenever the role changes.
        """
        self.background.restrict_leader_to_active_version()
        self.app.exit_stack.callback(self.call_guard.close)
        for part in (self.calls, self.call_guard, self.background, self.status):
            part.apply_role()
            self.context.upgrade.on_adopted.append(part.apply_role)

    def _fail_pending_calls(self) -> None:
        """Fail all pending sends and calls, because the application has stopped."""
        error = self.context.ended or ApplicationEnded(
            f"The application {self.app.conf.id} has stopped in this process. It no longer sends "
            "records or serves queries. Call it only while it is running."
        )
        self.sender.shut_down(error)
        self.gate.loop.close(str(error))

    async def _load_rescale_state(self) -> None:
        """Read the progress of any rescale from Kafka, and check that this worker may start.

        Raises:
            DataAtRisk: A rescale is moving table entries between partitions.
            ConfigError: This is a bounded run, and a rescale is not finished.
        """
        rescale = self.context.rescale = await self.offset_backup.read_rescale_state()
        if rescale is None:
            return
        self.sender.sort_keys.rescale = rescale if rescale.old_times else None
        if rescale.stage in (RescaleStage.MOVING, RescaleStage.RETURNING):
            raise DataAtRisk(
                f"A rescale of {self.app.conf.id} is redistributing its state. No records were "
                "processed. Wait for 'onceflow rescale' to finish. If it was interrupted, run it "
                "again with the same arguments. See 'onceflow docs rescaling'."
            )
        if self.context.is_rescale_settling and self.bounded_run.is_unfinished:
            raise ConfigError(
                f"A rescale is not finished: the new partitions of {', '.join(rescale.topics)} are "
                "not read yet, so a bounded run would close windows without their records. No "
                "records were processed. Run 'onceflow rescale' again with --execute to finish the "
                "rescale first. See 'onceflow docs rescaling'."
            )
        self.clients.admin.counts = rescale.old_partition_counts_in_use
        if self.context.is_rescale_settling:
            log.warning(
                LogEvent.PARTITIONS_SETTLING,
                topics={name: [at.before, at.count] for name, at in rescale.topics.items()},
                meaning=f"a rescale is not finished: {rescale.unread_input} are not read yet, and "
                "the watermark does not advance",
                action=SECOND_RUN_ADVICE,
            )

    def bind_log_context(self) -> None:
        """Add the names of this app and worker to all later log lines."""
        bind_process_log_keys(
            app=self.app.conf.id,
            worker_id=self.context.settings.worker_id or "-",
            incarnation=self.context.incarnation,
        )

    async def drain_calls(self) -> None:
        """Let the calls in flight finish before a graceful stop, so that they are not repeated."""

        def can_commit() -> bool:
            has_failed = self.inbox.stopped.is_set() or self.context.health.is_fatal
            return not has_failed and self.clients.admin.unresponsive_s <= OUTAGE_AT_STOP_S

        if self.inbox.is_running and not (self.context.is_stopping or self.app.crashed):
            self.bind_log_context()
            await self.calls.drain(can_commit)

    def mark_stopping(self) -> None:
        """Mark the worker as stopping; further calls do nothing."""
        if not self.context.is_stopping:
            self.context.is_stopping = True
            self.context.report_state(WorkerState.STOPPING)
            self.calls.cancel(self.membership.assigned)
            log.info(LogEvent.WORKER_STOPPING, partitions=len(self.membership.assigned))

    def _start_http_server(self) -> None:
        """Start the HTTP server for the status page, metrics and probes, if enabled."""
        address = self.context.settings.http_address
        if address is None:
            return
        from onceflow.http import server  # noqa: PLC0415 - tests and commands serve nothing

        explicit = self.context.settings.is_explicit("http")
        origin = (
            server.ListenAddressOrigin.EXPLICIT if explicit else server.ListenAddressOrigin.DEFAULT
        )
        settings = self.context.settings
        protection = HttpSecurity.from_settings(
            token=settings.http_token,
            token_file=settings.http_token_file,
            tls_cert=settings.http_tls_cert,
            tls_key=settings.http_tls_key,
            exposure=settings.http_exposure,
            state_token_file=settings.http_state_token_file,
        )
        if protection.exposes_query_token(settings.http_advertised or ""):
            log.warning(
                LogEvent.ROWS_IN_CLEAR,
                url=settings.http_advertised,
                action="advertise an https:// URL, or set http_exposure=allow if the network is "
                "trusted",
            )
        self._http = server.HttpServer(
            server.ListenAddress(address.host, address.port, origin),
            server.HttpDataSources(
                self.context.metrics,
                self.context.health,
                self.context.status_board,
                WorkerQueryReceiver(
                    loop := asyncio.get_running_loop(), self.queries.handle_http_query
                ),
                lambda: asyncio.run_coroutine_threadsafe(self._update_metrics_on_request(), loop),
            ),
            protection,
        )
        self._http.start()
        self.context.http_url = settings.http_advertised or self._http.advertised_url
        if protection.rows_token:
            self.queries.workers = QueryClient(protection.rows_token, settings.http_tls_ca)

    @property
    def _leader_topics(self) -> list[str]:
        """The topic of Faust's leader election, unless that is disabled."""
        conf = self.app.conf
        return [] if conf.topic_disable_leader else [conf.id + LEADER_SUFFIX]

    async def declare_topics(self) -> None:
        """Create the application's missing topics concurrently, before the consumer subscribes.

        Only the topics that are known at that point are created.
        """
        topic_creator = self.topic_creator
        changelogs = {
            source.changelog_topic_name: source
            for source in self.state_registry.list_state_sources()
        }
        waits = self.intake.waits
        waits.check_copartitioning(
            await topic_creator.predict_partition_counts(waits.joined_topics)
        )
        for join in self.state_registry.table_joins:
            join.check_tables()
        for name in sorted(changelogs.keys() & topic_creator.existing - topic_creator.unused):
            # Check existing changelogs first, so that a mismatch fails before any creation.
            await changelogs[name].changelog_topic.maybe_declare()

        async def declare_changelogs() -> None:
            await run_concurrently(
                *[s.changelog_topic.maybe_declare() for s in changelogs.values()]
            )
            await self.stores.fetch_cluster_and_topic_ids()

        topic_creator.plans[self.context.dead_letter_topic] = topic_creator.plan_dead_letter_topic()
        if self.app.conf.topic_allow_declare:
            unused = sorted(topic_creator.unused & topic_creator.plans.keys())
            await self.clients.retry_transient_errors(
                lambda: run_concurrently(*map(topic_creator.declare_internal_topic, unused)),
                self.clients.retry_until_s,
            )
            await self.rejected_start.correct_cleanup_policies(unused)
            await run_concurrently(
                self.offset_backup.declare_topic(),  # A rejection by another step is listed in it.
                *map(topic_creator.declare_internal_topic, self._leader_topics),
                declare_changelogs(),
                topic_creator.create_declared_topics(),
                topic_creator.declare_default_late_topic(),
            )
        else:
            await declare_changelogs()
            await topic_creator.declare_default_late_topic()

    async def describe_topics(self, names: list[str]) -> list[str]:
        """Prepare topics, producers and outbox sinks before the worker subscribes to ``names``.

        The application may depend on a topic whose name Kafka does not allow. An agent that needs
        such a topic cannot run, but the other agents can.

        Returns:
            The topics to subscribe to: ``names`` without the input topics of agents that cannot
            run.

        Raises:
            NameRefused: a table, join or bounded run needs a topic with an invalid name.
        """
        topic_creator = self.topic_creator
        await topic_creator.create_declared_topics()
        if topic_creator.invalid_names:
            if self.bounded_run.is_unfinished:  # the run would end without them
                raise next(iter(topic_creator.invalid_names.values()))
            unread = find_blocked_input_topics(self, topic_creator.invalid_names)
            names = [name for name in names if name not in unread]
        await topic_creator.require_topics(names)
        if self.failures.policy.writes_dead_letters or self.outbox_sinks.writes_dead_letters:
            await topic_creator.require_dead_letter_topic(self.context.dead_letter_topic)
        added = [name for name in names if name not in self.context.topology.partition_counts]
        await self.growth.admit(added)
        for name in added:
            self.context.topology.set_partition_count(name, topic_creator.partition_counts[name])
            self.context.metrics.update(metric_definitions.RECORD_FAILURES, 0, name)
            self.context.metrics.update(metric_definitions.DEAD_LETTERS, 0, name)
        for source in self.state_registry.list_state_sources():
            if source.can_have_late_records:  # An alert needs the sample before the first one.
                self.context.metrics.update(metric_definitions.LATE_RECORDS, 0, source.name)
        self.intake.waits.check_copartitioning(self.context.topology.partition_counts)
        check_partition_counts(self)
        outboxes = await self.outbox_sinks.create_topics()
        await self.offset_backup.declare_topic()
        self.context.diagnostics.raise_if_refused()  # Pinned counts would reject the correction.
        await self.topic_watcher.pin_topic_ids(names, outboxes)
        await self.offset_backup.load_topic_ids(names)
        self.clients.admin.timeout_s = ADMIN_S_MAX
        self.clients.admin.cache = MetadataCache()  # Takeovers must see the topics as they are.
        # A worker that cannot write must not join the group.
        await self.clients.wait_for_producers()
        await self.outbox_sinks.start()
        return names

    def run_housekeeping(self) -> None:
        """Check the threads and run periodic work; called about once a second."""
        poll, now_s = self.intake.poll, env.monotonic()
        if poll is not None and poll.heartbeat_age_s < POLL_ALIVE_S:
            self.context.health.record_heartbeat(HeartbeatSource.POLL)
        self.context.fail(self.context.diagnostics.build_error())
        self.clients.poll_producers()
        self.context.health.set_outage_reason(self.membership.outage)
        self.topic_watcher.schedule_check_if_due(now_s)  # also while idle: it notices paused agents
        self.patterns.schedule_scan_if_due(now_s)
        self.waiting_dead_letters.schedule_count_if_due(now_s, self.membership.assigned)
        seen = self.inbox.machine.commit_epoch, self.membership.assigned
        if seen == self._seen and now_s - self._housekeeping_s < _IDLE_S and self.epochs.is_idle():
            return
        self._seen, self._housekeeping_s = seen, now_s
        self._trim_repartition_topics()
        with self.store_failures.abandon_if_damaged():
            self.tasks.heartbeat()
        self.stall_detector.check(now_s)
        self.wait_reporter.check(now_s, self.status.describe_wait)
        self.status.sample_lag()
        self._update_metrics_if_stale(_METRICS_REFRESH_S)

    async def _update_metrics_on_request(self) -> None:
        """Refresh the measurements for a metrics or status request."""
        if self.inbox.is_running:
            self._update_metrics_if_stale(_METRICS_FRESH_S)

    def _update_metrics_if_stale(self, age_s: float) -> None:
        if env.monotonic() - self._measured_s > age_s:
            self.measure()

    def measure(self) -> None:
        """Update gauges and the status page."""
        self._measured_s = env.monotonic()
        update, poll = self.context.metrics.update, self.intake.poll
        if poll is not None:
            update(metric_definitions.POLL_INTERVAL, poll.heartbeat_age_s)
            update(metric_definitions.RECORDS_IN_FLIGHT, poll.flight.records)
            update(metric_definitions.IN_FLIGHT_BYTES, poll.flight.size_bytes)
        self.epochs.two_phase.update_metrics()
        tasks = self.context.health.count_tasks_by_state()
        for state in TaskState:
            update(metric_definitions.TASKS, tasks[state], metric_definitions.ACTIVE_ROLE, state)
        self.tasks.update_metrics()
        for watermark in iter_watermark_statuses(self.tasks.watermarks):
            if watermark.watermark_s is not None:
                update(metric_definitions.EVENT_CLOCK, watermark.watermark_s, *watermark.partition)
        waiting = self.intake.count_waiting_records()
        self.context.metrics.remove_other_series(metric_definitions.RECORDS_WAITING, waiting)
        for topic, records in waiting.items():
            update(metric_definitions.RECORDS_WAITING, records, topic)
        self.calls.update_metrics()
        self.status.measure()

    def _trim_repartition_topics(self) -> None:
        """Delete processed records from the repartition topics, which have unlimited retention.

        This runs at most once per `TRIM_INTERVAL_S`. The first run that knows all input topics
        also reports internal topics that have unread records but no reader. Renaming an agent,
        for example, can leave such a topic behind.
        """
        now_s = env.monotonic()
        if now_s - self._trimmed_s < TRIM_INTERVAL_S:
            return
        self._trimmed_s = now_s
        knows_inputs = (
            self.context.topology.partition_counts and not self.context.topology.starting_agents
        )
        if knows_inputs and not self._has_checked_orphans:
            self._has_checked_orphans = True
            for report in (
                report_orphaned_records(
                    self.context, self.clients, self.offset_backup.store.snapshot
                ),
                report_shared_topics(self.context, self.clients),
            ):
                asyncio.ensure_future(report).add_done_callback(_log_cleanup_failure)
        done = {
            partition: self.intake.sorted.get_first_needed_offset(partition, offset)
            for partition, offset in self.inbox.machine.committed_offsets.items()
            if partition.topic in self.context.topology.repartition_topics and offset > 0
        }
        for partition, kept in self.offset_backup.store.scan(kinds.KEPT_PENDING).items():
            if partition in done:
                done[partition] = find_first_kept_offset(kept, done[partition], wall_ms())
        done = {each: offset for each, offset in done.items() if offset >= 0}  # not in a backlog
        if done:
            task = asyncio.ensure_future(self.replay_checkpointer.delete_processed_records(done))
            task.add_done_callback(_log_cleanup_failure)

    async def stop(self) -> None:
        """Stop all components and clients.

        Uncommitted records are reprocessed by the next worker that gets their partitions.
        """
        self.waiting_dead_letters.stop()
        await self.upgrade_watcher.stop()
        await self.status.stop()
        await self.queries.stop()
        if self.inbox.is_running:
            await self.inbox.cancel_jobs()
            machine = self.inbox.machine
            if machine.committed_offsets or machine.branch.left_unreleased:
                await asyncio.to_thread(self.exits.record_exit)
        await self.calls.stop()
        self.intake.sorted.close()
        self.context.schemas.close()
        await self.replicas.stop()
        await self.outbox_sinks.stop()
        await self.tasks.close_all()
        await self.participants.stop()
        if self.coordinator_reports.reporter is not None:
            await self.coordinator_reports.reporter.stop(COORDINATOR_STOP_S)
        await self.clients.stop()
        if self.context.ended is not None:
            self.stores.liveness_files.release()
        elif self.inbox.stopped.is_set():
            self.stores.liveness_files.unregister()
        self.stores.static_member_id.release()
        self.context.metrics.statistics.remove_client("consumer")
        if (
            self._http is not None and self.context.ended is None
        ):  # else it keeps reporting the error
            self._http.stop()
        if self.inbox.is_running:
            log.info(LogEvent.WORKER_STOPPED)


def _log_cleanup_failure(task: asyncio.Task[Any]) -> None:
    """Log the error of a background cleanup task, if it failed.

    Such a failure is harmless: it only wastes disk space or omits a warning.
    """
    if not task.cancelled() and task.exception() is not None:
        log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(task.exception()))


def _may_repartition(agent: Any) -> bool:
    """Return whether an agent may repartition records into a topic that other agents read.

    The answer comes from inspecting the agent's code for ``group_by`` and ``through`` calls.
    Only agents that read a topic count.
    """
    is_read = bool(get_topic_names(agent.channel)) and not agent.isolated_partitions
    return is_read and agent.referenced_objects.may_feed_others


def _tune_gc() -> None:
    """Reduce the time that the worker spends on garbage collection.

    `gc.freeze` excludes all objects that exist now from later collections. Higher thresholds
    make those collections rarer, especially the full ones.
    """
    preload_arrow_if_imported()
    gc.collect(1)  # older objects were collected while their number grew
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX, 50, 50)
