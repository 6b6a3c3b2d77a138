"""Creates the components of the engine and connects them to each other.

The components are created together with the app's Faust transport. That may happen at import time,
without an event loop. Connections, threads and state stores are created later, when the worker
starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from faust.types import AppT

from onceflow.decisions.commit.state_machine_effects import BeginPartitionTakeover
from onceflow.decisions.error_policy import FailurePolicy
from onceflow.engine.calls.async_call_manager import AsyncCallManager
from onceflow.engine.calls.effect_applier import EffectApplier
from onceflow.engine.calls.table_contention import TableContention
from onceflow.engine.calls.turn_planning import TurnPlanner
from onceflow.engine.clients.history_loader import AppHistoryLoader
from onceflow.engine.clients.json_key_quoting import KeyQuotingResolver
from onceflow.engine.clients.kafka_clients import KafkaClients, transactional_ids
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.record_id_prefixes import prepare_record_ids
from onceflow.engine.clients.topic_creation import TopicCreator
from onceflow.engine.clients.worker_exchange import WorkerExchange
from onceflow.engine.commit.blocking_transaction_calls import KafkaTransactionRunner
from onceflow.engine.commit.edge_guard import EdgeGuard
from onceflow.engine.commit.epoch_driver import EpochDriver
from onceflow.engine.commit.group_membership import GroupMembership
from onceflow.engine.commit.open_epoch_effects import OpenEpoch
from onceflow.engine.commit.partition_growth import PartitionGrowthGuard
from onceflow.engine.commit.partition_takeover import PartitionTakeoverDriver
from onceflow.engine.commit.pattern_watcher import PatternWatcher
from onceflow.engine.commit.replay_checkpointer import ReplayCheckpointer
from onceflow.engine.commit.rule_check import RuleCheck
from onceflow.engine.commit.savepoint_hold import SavepointHold
from onceflow.engine.commit.sends_without_assignment import UnassignedSendCommitter
from onceflow.engine.commit.standby_manager import StandbyManager
from onceflow.engine.context.component_registry import ComponentRegistry
from onceflow.engine.context.concurrent_requests import run_concurrently
from onceflow.engine.context.run_mode import RunMode
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.delivery.callback_pausing import CallbackPauser
from onceflow.engine.delivery.callback_rows import CallbackRowWriter
from onceflow.engine.delivery.coordinator_reports import CoordinatorEpochReporter
from onceflow.engine.delivery.outbox_sinks import OutboxSinks
from onceflow.engine.delivery.paused_partitions import SinkPausedPartitions
from onceflow.engine.delivery.prepared_txn_resolution import InDoubtTransactionResolver
from onceflow.engine.delivery.row_dispatch import RowDispatcher
from onceflow.engine.delivery.sighting_check import SightingCheck
from onceflow.engine.delivery.sink_baselines import SinkBaselines
from onceflow.engine.delivery.sink_loss_detection import SinkLossDetector
from onceflow.engine.delivery.two_phase_commit import TwoPhaseCommitter
from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
from onceflow.engine.delivery.upsert_keys import UpsertKeys
from onceflow.engine.event_time.session_table import SessionCloseListener
from onceflow.engine.event_time.window_and_timer_callbacks import FailedCallbackTracker
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochListener
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.gate_hooks import GateHooks
from onceflow.engine.execution.tracing import RecordTracerHolder
from onceflow.engine.failures.dead_letters import DeadLetterWriter
from onceflow.engine.failures.exit_records import ExitRecorder
from onceflow.engine.failures.failure_handler import FailureHandler
from onceflow.engine.failures.failure_options import resolve_failure_options
from onceflow.engine.failures.rejected_sends import RejectedSendTracker
from onceflow.engine.failures.store_failures import StoreFailureHandler
from onceflow.engine.failures.txn_error_attribution import TransactionErrorHandler
from onceflow.engine.intake.record_intake import RecordIntake
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.ordering.entry_waits import EntryWaitPlanner
from onceflow.engine.output.sender import OutputRecordSender
from onceflow.engine.punctuation.punctuation import DueCallbackPunctuator
from onceflow.engine.queries.strong_read_probe_partition import ProbePartitionSelector
from onceflow.engine.queries.table_lookup import copy_uncommitted_rows
from onceflow.engine.runtime.agent_set_up import AgentSetUpWaiter
from onceflow.engine.runtime.app_id_conflict import AppIdConflictDetector
from onceflow.engine.runtime.await_inspection import SetUpInspector
from onceflow.engine.runtime.fatal_error_handler import exit_on_fatal_error
from onceflow.engine.runtime.rejected_start import RejectedStartCleaner
from onceflow.engine.runtime.topic_watcher import TopicChangeWatcher
from onceflow.engine.runtime.waiting_dead_letters import WaitingDeadLetterCounter
from onceflow.engine.stores.changelog_guard import ChangelogGuard
from onceflow.engine.stores.global_table_replica import GlobalReplicaManager
from onceflow.engine.stores.key_placement import JoinedTopics
from onceflow.engine.stores.placement_rules import PlacementRules
from onceflow.engine.stores.store_manager import StoreManager
from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
from onceflow.engine.tables.time_uses import with_time_uses
from onceflow.engine.tasks.task_manager import TaskManager
from onceflow.engine.tasks.unreadable_records import UnreadableRecordHandler
from onceflow.engine.topology.dataflow_graph import DataflowGraph
from onceflow.engine.topology.edge_observer import EdgeObserver
from onceflow.engine.topology.partition_dependence import PartitionDependence
from onceflow.engine.topology.pattern_resolver import PatternResolver
from onceflow.engine.upgrade.epoch_listener import ShadowEpochListener
from onceflow.engine.upgrade.other_version_progress import PeerVersionTracker
from onceflow.engine.upgrade.planner import ShadowPlanner
from onceflow.engine.upgrade.role_watcher import UpgradeRoleWatcher
from onceflow.engine.upgrade.table_copier import UpgradeTableCopier
from onceflow.environment import env
from onceflow.errors import DataAtRisk
from onceflow.ids import AttemptId, new_worker_instance_id
from onceflow.settings import Settings


class EngineComponents:
    """The connected components of one app's engine in this process."""

    def __init__(
        self,
        app: AppT,
        bootstrap_servers: str,
        settings: Settings,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        """Create and connect the components.

        ``replication_factor`` is a function that maps a topic's declared replication factor, or
        None, to the factor to use.
        """
        self.app = app
        self.state_registry = StatefulOperatorRegistry(app)
        self.topic_registry = TopicRegistry()
        self.context = WorkerContext(
            app=app,
            settings=settings,
            incarnation=new_worker_instance_id(env.token_bytes),
            changelog_topics=self.state_registry.list_changelog_topics,
            schema_topics=self.topic_registry.schema_topics,
            exit_with_error=self._exit_with_error,
        )
        self.produced: set[str] = set()
        self.epochs: EpochDriver  # created at worker startup, before its callbacks below can run
        self._create_clients(bootstrap_servers, replication_factor)
        self._create_processing_components()
        set_ups = SetUpInspector(app)
        self._create_input_components(set_ups)
        self._create_tasks()
        self._create_state_copiers()
        self.standbys = StandbyManager(self.membership, self.topic_creator)
        self.set_up = AgentSetUpWaiter(
            self.context, self.intake, self.membership, self.edge_observer, self.graph, set_ups
        )
        self._create_sinks()
        self._create_upgrade_watcher()
        self._create_watchers()
        self._close_cycles()
        self.components = ComponentRegistry()
        self.components[SessionCloseListener] = self.punctuator
        self.components.register(
            self.context,
            self.upgrade_watcher.key_switch.keys,
            self.state_registry.aggregates,
            self.state_registry.table_joins,
            JoinedTopics(),
            self.placement_rules,
            self.offset_backup.store,
            self.topic_registry,
            self.key_quoting,
            self.gate,
            self.sender,
            self.graph,
            self.stores,
            self.replicas,
            self.punctuator,
            self.intake.waits,
            self.tasks.watermarks,
        )

    def set_mode(self, mode: RunMode) -> None:
        """Run the engine in a host other than a worker. Call this before the application starts."""
        context = self.context
        context.mode = mode
        context.settings = context.settings.model_copy(update=mode.settings)
        for name, value in mode.faust_settings.items():
            setattr(self.app.conf, name, value)
        if not mode.enforces_size_limits:
            self.topic_creator.size_limits.disable()

    def _exit_with_error(self, error: BaseException, exit_code: int) -> None:
        try:
            if isinstance(error, DataAtRisk):
                self.stores.flush_open_stores()  # They may have state that Kafka has lost.
            self.rejected_start.record_if_rejected(error, has_claimed=self.exits.has_claimed)
            if not isinstance(error, MemoryError):  # A poison pill may have exhausted the memory.
                self.exits.record_exit()
        finally:
            exit_on_fatal_error(self.context, self.sender, self.inbox, error, exit_code)

    def _create_clients(
        self, bootstrap_servers: str, replication_factor: Callable[[int | None], int]
    ) -> None:
        """Create the Kafka clients, and the components that manage topics and offsets."""
        context = self.context
        clients = self.clients = KafkaClients(context, bootstrap_servers, self._list_written_topics)
        context.health.authentication_failure = lambda: (  # noqa: PLW0108 - a forked worker has its own state
            clients.config.authentication.describe_failure()
        )
        self.topic_creator = TopicCreator(
            context=context, clients=clients, replication_factor=replication_factor
        )
        self.offset_backup = OffsetBackup(
            app_id=self.app.conf.id, clients=clients, topic_creator=self.topic_creator
        )
        self.history = AppHistoryLoader(context, clients, self.topic_creator, self.offset_backup)
        self.key_quoting = KeyQuotingResolver(context, clients, self.offset_backup, self.history)

    def _create_processing_components(self) -> None:
        """Create the components for record delivery, sends and state stores."""
        context, clients = self.context, self.clients
        self.gate = RecordDeliveryGate(AttemptId(0, 0), context.settings.record_timeout_s)
        self.tracing = RecordTracerHolder(app=self.app, gate=self.gate)
        self.inbox = CommitEventInbox(
            gate=self.gate,
            fail=context.fail,
            on_send_rejected=lambda error: self.epochs.on_send_rejected(error),  # noqa: PLW0108
        )
        self.sender = OutputRecordSender(
            context=context,
            gate=self.gate,
            plain=clients.get_plain_producer,
            topic_creator=self.topic_creator,
            on_send_waiting=self.inbox.awake.set,
        )
        on_change = with_time_uses(self.sender.set_plan, self.state_registry, self.topic_registry)
        self.graph = DataflowGraph(context=context, state=self.state_registry, on_change=on_change)
        self.store_failures = StoreFailureHandler(
            context=context,
            gate=self.gate,
            inbox=self.inbox,
            is_replica=lambda store: any(r.store is store for r in self.replicas.by_table.values()),
        )
        self.stores = StoreManager(
            context=context,
            clients=clients,
            topic_creator=self.topic_creator,
            sources=self.state_registry.list_state_sources,
            on_store_failed=self.store_failures.on_store_failed,
        )
        self.changelog_guard = ChangelogGuard(
            context=context,
            clients=clients,
            offset_backup=self.offset_backup,
            stores=self.stores,
            is_committing=lambda: self.epochs.work.sealed is not None,
        )
        self.replicas = GlobalReplicaManager(
            stores=self.stores, changelogs=self.changelog_guard, clients=clients, fail=context.fail
        )
        self.rejected_start = RejectedStartCleaner(
            context=context,
            clients=clients,
            topic_creator=self.topic_creator,
            offset_backup=self.offset_backup,
            stores=self.stores,
        )
        self.exits = ExitRecorder(
            context=context,
            clients=clients,
            offset_backup=self.offset_backup,
            get_directory=lambda: self.stores.directory,
        )

    def _create_input_components(self, set_ups: SetUpInspector) -> None:
        """Create the components that queue polled records and handle failed records."""
        context = self.context
        sends, policy = (
            RejectedSendTracker(),
            FailurePolicy({}, resolve_failure_options(context.settings)),
        )
        dead_letters = DeadLetterWriter(
            context=context,
            clients=self.clients,
            inbox=self.inbox,
            sender=self.sender,
            rejected_sends=sends,
            tracing=self.tracing,
        )
        self.intake = RecordIntake(
            context=context,
            clients=self.clients,
            offset_backup=self.offset_backup,
            topic_registry=self.topic_registry,
            graph=self.graph,
            gate=self.gate,
            inbox=self.inbox,
            policy=policy,
            dead_letters=dead_letters,
            held_bytes=lambda number: self.epochs.work.estimate_memory_bytes(number),  # noqa: PLW0108
            catch_up_replicas=self.replicas.wait_until_caught_up,
            is_set_up_blocked=set_ups.is_blocked,
        )
        self.failures = FailureHandler(
            context=context,
            gate=self.gate,
            inbox=self.inbox,
            policy=policy,
            dead_letters=dead_letters,
            isolation=self.intake.isolation,
            stores=self.store_failures,
            back_off_partition=lambda partition: self.epochs.back_off_partition(partition),  # noqa: PLW0108
            waits_for_kafka=self.waits_for_kafka,
            await_entries=EntryWaitPlanner(self.intake.merged, self.graph, policy).on_failure,
        )
        self.contention = TableContention(self.intake, self.graph)
        self.calls = AsyncCallManager(
            context=context,
            tracing=self.tracing,
            failures=self.failures,
            inputs=self.intake.inputs,
            cursors=self.intake.get_cursors,
            on_progress=self.intake.deliver_queued,
            contention=self.contention,
            copy_rows=partial(copy_uncommitted_rows, self.state_registry),
        )
        self.txn_errors = TransactionErrorHandler(
            context=context,
            graph=self.graph,
            clients=self.clients,
            inbox=self.inbox,
            sender=self.sender,
            failures=self.failures,
            sends=sends,
        )

    def _create_pattern_resolver(self) -> PatternResolver:
        self.dependence = PartitionDependence(
            self.context, self.state_registry, self.graph, self.offset_backup
        )
        return PatternResolver(self.dependence, self.clients, self.topic_creator)

    def _create_tasks(self) -> None:
        """Create the task manager, the group membership, and the components that act on tasks."""
        context, state_registry, clients = self.context, self.state_registry, self.clients
        self.tasks = TaskManager(
            context=context,
            state_registry=state_registry,
            topic_registry=self.topic_registry,
            graph=self.graph,
            clients=clients,
            stores=self.stores,
            changelogs=self.changelog_guard,
            replicas=self.replicas,
            offset_backup=self.offset_backup,
            inbox=self.inbox,
            progress=self.intake.progress,
            sorts=self.intake.sorted,
            poller=self.intake.poller,
            loads=self.intake.merged.loads,
            unreadable=UnreadableRecordHandler(
                self.failures.policy, self.failures.dead_letters, self.offset_backup.store
            ),
        )
        self._paused = SinkPausedPartitions(self.intake.inputs, self.inbox.awake.set)
        self.punctuator = DueCallbackPunctuator(
            context=context,
            state=state_registry,
            gate=self.gate,
            sender=self.sender,
            failures=self.failures,
            graph=self.graph,
            watermarks=self.tasks.watermarks,
            backup=self.offset_backup,
            cursors=self.intake.get_cursors,
            skipped=FailedCallbackTracker(self._paused.callbacks),
        )
        self.edge_observer = EdgeObserver(context, self.graph, self.offset_backup)
        self._resolver = self._create_pattern_resolver()
        self.turns = TurnPlanner(
            context, self.gate, self.inbox, self.graph, self.punctuator, self.state_registry
        )
        self.edge_guard = EdgeGuard(
            context=context,
            clients=clients,
            offset_backup=self.offset_backup,
            graph=self.graph,
            observer=self.edge_observer,
            gate=self.gate,
            tasks=self.tasks,
            punctuator=self.punctuator,
            patterns=self._resolver,
        )
        self.membership = GroupMembership(
            context=context,
            clients=clients,
            inbox=self.inbox,
            intake=self.intake,
            calls=self.calls,
            failures=self.failures,
            tasks=self.tasks,
            graph=self.graph,
        )

    def _create_state_copiers(self) -> None:
        """Create the components that keep task state for a replay, or copy it for an upgrade."""
        context = self.context
        state_registry = self.state_registry
        clients = self.clients
        self.replay_checkpointer = ReplayCheckpointer(
            context=context,
            state_registry=state_registry,
            clients=clients,
            topic_creator=self.topic_creator,
            offset_backup=self.offset_backup,
            tasks=self.tasks,
            sort_states=self.intake.sorted.committed,
            skips=self.sender.skips,
        )
        self.copies = UpgradeTableCopier(
            context=context,
            state_registry=state_registry,
            clients=clients,
            inbox=self.inbox,
            offset_backup=self.offset_backup,
            topic_creator=self.topic_creator,
            tasks=self.tasks.open,
            wake=self.gate.progress.set,
        )

    def _create_sinks(self) -> None:
        """Create the components that deliver rows to two-phase sinks and outbox sinks."""
        context, clients = self.context, self.clients
        self.coordinator_reports = CoordinatorEpochReporter(context=context)
        self.participants = TwoPhaseSinkSet(
            context=context, clients=clients, gate=self.gate, reports=self.coordinator_reports
        )
        self.outbox_sinks = OutboxSinks(
            context=context,
            clients=clients,
            inbox=self.inbox,
            sender=self.sender,
            offset_backup=self.offset_backup,
        )
        pauser = CallbackPauser(
            context,
            clients,
            self.state_registry,
            self.graph,
            self.tasks,
            self._paused,
            self.inbox,
            self.outbox_sinks,
        )
        self.sightings = SightingCheck(self.intake)
        self.placement_rules = PlacementRules(
            self.offset_backup.store, context.incarnation, self.sightings.watches
        )
        checks = self.sightings, RuleCheck(context, self.state_registry, self.placement_rules)
        self.exchange = WorkerExchange(context, self.clients, self.offset_backup, checks)
        upserts = UpsertKeys(self.context, self.graph, self.intake.gate, self.sightings)
        self.sink_rows = RowDispatcher(
            self.participants, self.outbox_sinks, self.intake, pauser, upserts
        )
        self.callback_rows = CallbackRowWriter(
            self.sink_rows, self.failures, self.punctuator.skipped, pauser
        )
        self.pending_effects = EffectApplier(self.failures, self.sink_rows, self.contention)
        baselines = SinkBaselines(
            context, self.inbox, self.participants, self.outbox_sinks, self.offset_backup
        )
        self.sink_losses = SinkLossDetector(
            context, clients, self.inbox, self.participants, self.offset_backup, baselines
        )
        self.branches = InDoubtTransactionResolver(
            context=context,
            clients=clients,
            inbox=self.inbox,
            participants=self.participants,
            losses=self.sink_losses,
            reports=self.coordinator_reports,
        )

    def _create_upgrade_watcher(self) -> None:
        """Create the component that follows this version's role in a blue/green upgrade."""
        planner = ShadowPlanner(
            context=self.context,
            state_registry=self.state_registry,
            graph=self.graph,
            topic_creator=self.topic_creator,
            edge_observer=self.edge_observer,
        )
        peer = PeerVersionTracker(
            context=self.context,
            state_registry=self.state_registry,
            clients=self.clients,
            topic_creator=self.topic_creator,
            offset_backup=self.offset_backup,
            replicas=self.replicas,
            intake=self.intake,
            tasks=self.tasks,
            copies=self.copies,
            planner=planner,
        )
        self.upgrade_watcher = UpgradeRoleWatcher(
            context=self.context,
            state_registry=self.state_registry,
            graph=self.graph,
            clients=self.clients,
            topic_creator=self.topic_creator,
            offset_backup=self.offset_backup,
            gate=self.gate,
            inbox=self.inbox,
            sender=self.sender,
            intake=self.intake,
            outbox_sinks=self.outbox_sinks,
            wait_until_claimed=lambda: self.epochs.ready.wait(),  # noqa: PLW0108
            has_in_doubt_txns=lambda: bool(self.epochs.two_phase.in_doubt),
            planner=planner,
            peer=peer,
            history=self.history,
        )

    def _create_watchers(self) -> None:
        """Create the components that watch topics and the consumer group.

        Also collect the checks that run before this worker takes over partitions.
        """
        context, state_registry, clients = self.context, self.state_registry, self.clients
        self._witnesses = ProbePartitionSelector(
            clients=clients, offset_backup=self.offset_backup, membership=self.membership
        )
        self.conflict_detector = AppIdConflictDetector(
            context=context,
            state_registry=state_registry,
            clients=clients,
            offset_backup=self.offset_backup,
            membership=self.membership,
        )
        self.growth = PartitionGrowthGuard(
            dependence=self.dependence,
            edge_observer=self.edge_observer,
            membership=self.membership,
            topic_creator=self.topic_creator,
            stores=self.stores,
            outbox_sinks=self.outbox_sinks,
            stop_epochs=lambda timeout_s: self.epochs.stop(timeout_s),  # noqa: PLW0108
        )
        self.patterns = PatternWatcher(
            self._resolver, self.growth, self.tasks.watermarks.upstream.scans
        )
        self.waiting_dead_letters = WaitingDeadLetterCounter(context, clients, self.offset_backup)
        self.topic_watcher = TopicChangeWatcher(
            context=context,
            state_registry=state_registry,
            clients=clients,
            offset_backup=self.offset_backup,
            stores=self.stores,
            changelog_guard=self.changelog_guard,
            topic_creator=self.topic_creator,
            conflict_detector=self.conflict_detector,
            growth=self.growth,
            history=self.history,
            pause=self.set_up.set_paused_agents,
            on_changelog_configs=self.replay_checkpointer.check_compaction_lags,
        )
        self.claim_checks: list[Callable[[], Awaitable[None]]] = [
            self.patterns.update,
            lambda: run_concurrently(
                self.topic_watcher.check_all(), self.conflict_detector.wait_until_no_conflict()
            ),
            lambda: prepare_record_ids(context, self.offset_backup, self.history),
            self.replay_checkpointer.enable_history,
            self.upgrade_watcher.prepare_partition_takeover,
        ]

    def _close_cycles(self) -> None:
        """Link components to those that were built on them, and so cannot be their arguments."""
        hooks = GateHooks(
            get_cursors=self.intake.get_cursors,
            find_merge_reader=self.intake.merged.find_reader,
            has_punctuator=lambda: self.punctuator.is_needed,
            on_batch_finished=self.intake.on_batch_finished,
            on_reader_idle=self.calls.on_reader_idle,
            on_misrouted=self.intake.misrouted.forward_record,
            on_exhausted=self.failures.skipper.on_exhausted_record,
            on_missing_time=self.failures.on_missing_event_time,
            check_oversized=self.failures.check_oversized_entries,
            on_first_access=self.edge_guard.on_first_access,
            on_table_used=self.turns.on_table_used,
            on_record_passed=self.turns.on_record_passed,
            on_partition_access=self.growth.on_partition_access,
        )
        self.gate.connect(hooks)
        self.intake.calls = self.calls
        self.clients.recover_offsets = self.offset_backup.recover_offsets
        self.clients.choose_witness = self._witnesses.choose_probe_partition
        self.offset_backup.build_checkpoint_records = self.changelog_guard.build_checkpoint_records
        self.sender.sort_keys.get_watermark_ms = self.tasks.watermarks.get_highest_time_ms
        self.membership.explain_assignment = self.growth.explain_assignment
        self.placement_rules.rule_out_growth = self.growth.rule_out_growth

    def get_epochs(self) -> EpochDriver:
        """Return the driver of the commit protocol, which exists only once a worker has started."""
        return self.epochs

    def waits_for_kafka(self) -> bool:
        """Return whether agents may currently be blocked by Kafka.

        For example, the worker may be creating a topic, or the brokers may not be responding.
        A record that takes too long during such a wait is not treated as failed.
        """
        return (
            self.topic_creator.is_ensuring_topic
            or self.key_quoting.is_resolving_format
            or env.monotonic() - self.sender.queue_full_s
            < self.context.settings.record_timeout_s / 2
            or self.clients.admin.unresponsive_s > self.context.settings.record_timeout_s / 2
        )

    def _list_written_topics(self) -> set[str]:
        """Return the topics that this worker's transactions may have written to."""
        outputs = self.topic_creator.existing - self.context.topology.partition_counts.keys()
        return {*outputs, *self.context.own_topics, *self.produced, *self.sender.produced}

    def create_epoch_driver(self, *others: EpochListener) -> EpochDriver:
        """Create the `EpochDriver`, which runs the commit protocol.

        Call this only after the two-phase sinks are known. The listeners in ``others`` are called
        after the built-in listeners.
        """
        context, state_registry, clients = self.context, self.state_registry, self.clients
        standby = ShadowEpochListener(
            context=context,
            state_registry=state_registry,
            offset_backup=self.offset_backup,
            sender=self.sender,
            participants=self.participants,
            intake=self.intake,
            tasks=self.tasks,
            copier=self.copies,
            store_failures=self.store_failures,
        )
        transactions = KafkaTransactionRunner(
            context=context,
            state_registry=state_registry,
            clients=clients,
            inbox=self.inbox,
            membership=self.membership,
            offset_backup=self.offset_backup,
            sink_losses=self.sink_losses,
            checkpointer=self.replay_checkpointer,
            outbox_sinks=self.outbox_sinks,
            txn_errors=self.txn_errors,
            growth=self.growth,
            patterns=self.patterns,
        )
        two_phase = TwoPhaseCommitter(
            context=context,
            state_registry=state_registry,
            inbox=self.inbox,
            participants=self.participants,
            losses=self.sink_losses,
            reports=self.coordinator_reports,
            failures=self.failures,
            callback_rows=self.callback_rows,
            phases=transactions.phases,
        )
        unassigned = UnassignedSendCommitter(
            context=context,
            clients=clients,
            inbox=self.inbox,
            sender=self.sender,
            txn_errors=self.txn_errors,
        )
        self.epochs = EpochDriver(
            context=context,
            state_registry=state_registry,
            work=self._create_open_epoch(standby, others),
            upgrade_listener=standby,
            transactions=transactions,
            two_phase=two_phase,
            unassigned=unassigned,
            failures=self.failures,
            pending_effects=self.pending_effects,
            sink_rows=self.sink_rows,
            exchange=self.exchange,
            hold=SavepointHold(self.offset_backup, self.inbox),
            take_over=self._create_takeover,
            replace_incarnation=self._replace_incarnation,
        )
        return self.epochs

    def _create_open_epoch(
        self, standby: ShadowEpochListener, others: Iterable[EpochListener]
    ) -> OpenEpoch:
        """Create the `OpenEpoch`, which represents the work of the current transaction."""
        # At each commit and abort, the listeners are called in this order.
        listeners = (
            self.intake.sorted,
            self.sender.sort_keys,
            self.replay_checkpointer,  # before the watermarks lose their previous values
            self.tasks.watermarks,
            self.tasks.watermarks.idle,
            self.tasks.backfill,
            self.punctuator.skipped,
            self.callback_rows,
            self.callback_rows.pauser,
            self.sink_rows,
            self.participants.rows,
            self.outbox_sinks,
            self.sink_losses.baselines,
            self.sender,
            self.intake,
            self.failures.dead_letters,
            self.failures,
            self.pending_effects,
            self.calls,
            self.txn_errors,
            self.coordinator_reports,
            standby,
            *others,
        )
        return OpenEpoch(
            context=self.context,
            state_registry=self.state_registry,
            clients=self.clients,
            sender=self.sender,
            intake=self.intake,
            tasks=self.tasks,
            membership=self.membership,
            participants=self.participants,
            punctuator=self.punctuator,
            edges=self.edge_guard,
            standby=standby,
            listeners=listeners,
        )

    def _create_takeover(self, effect: BeginPartitionTakeover) -> PartitionTakeoverDriver:
        """Create the driver that takes over a set of newly assigned partitions."""
        return PartitionTakeoverDriver(
            context=self.context,
            state_registry=self.state_registry,
            topic_registry=self.topic_registry,
            clients=self.clients,
            membership=self.membership,
            tasks=self.tasks,
            offset_backup=self.offset_backup,
            exits=self.exits,
            branch_resolver=self.branches,
            callback_pauser=self.callback_rows.pauser,
            patterns=self.patterns,
            key_switch=self.upgrade_watcher.key_switch,
            checks=self.claim_checks,
            effect=effect,
        )

    async def _replace_incarnation(self) -> None:
        """Give the worker a new instance id (incarnation).

        A worker that loses partitions without releasing them is fenced in its sinks, and can
        continue only as a new instance. The producers and other resources that are named after
        the old id are replaced too.
        """
        context = self.context
        context.replace_incarnation()
        self.stores.liveness_files.unregister()
        context.upgrade.force_new_report()
        if self.coordinator_reports.reporter is not None:
            self.coordinator_reports.reporter.switch_incarnation(context.incarnation)
        for _ in transactional_ids(self.app.conf.id, context.incarnation):
            self.clients.alternate_producer()
            await self.clients.replace_producer()
