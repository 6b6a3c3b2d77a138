"""Creates the parts of the engine and connects them.

This happens with the app's transport, possibly at import time and without an event loop. Clients,
threads and stores are created when the worker starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from faust.types import AppT

from onceflow.decisions.commit.effects import BeginTakeover
from onceflow.decisions.error_policy import FailurePolicy
from onceflow.engine.clients.components import Components
from onceflow.engine.clients.concurrency import concurrently
from onceflow.engine.clients.context import Context
from onceflow.engine.clients.kafka_clients import Clients, transactional_ids
from onceflow.engine.clients.key_quoting import KeyForms
from onceflow.engine.clients.offset_backup import Positions
from onceflow.engine.clients.topic_creation import Declarations
from onceflow.engine.commit.epoch_driver import EpochDriver
from onceflow.engine.commit.membership import Membership
from onceflow.engine.commit.open_epoch import OpenEpoch
from onceflow.engine.commit.replay_checkpointer import Moments
from onceflow.engine.commit.takeover import TakeoverDriver
from onceflow.engine.commit.transaction_jobs import TransactionJobs
from onceflow.engine.commit.unassigned_sends import UnassignedSends
from onceflow.engine.commit.upgrade_listener import StandbyEpochs
from onceflow.engine.delivery.branch_resolution import BranchSteps
from onceflow.engine.delivery.coordinator_reports import Ledger
from onceflow.engine.delivery.outbox_sinks import OutboxSinks
from onceflow.engine.delivery.participants import Participants
from onceflow.engine.delivery.two_phase import TwoPhase
from onceflow.engine.event_time.punctuation import Punctuator
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, Inbox
from onceflow.engine.execution.gate import Gate
from onceflow.engine.execution.tracing import Tracing
from onceflow.engine.failures.dead_letters import DeadLetters
from onceflow.engine.failures.failure_handler import Failures, options_of
from onceflow.engine.failures.rejected_sends import RefusedSends
from onceflow.engine.failures.txn_error_attribution import Refusals
from onceflow.engine.intake.async_io import Calls
from onceflow.engine.intake.record_intake import Intake
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.output.sender import Sender
from onceflow.engine.runtime.app_id_conflict import OtherPrograms
from onceflow.engine.runtime.fatal_error import leave
from onceflow.engine.runtime.query_proof_partition import Witnesses
from onceflow.engine.runtime.topic_watcher import TopicWatch
from onceflow.engine.stores.global_replica import Replicas
from onceflow.engine.stores.store_manager import Stores
from onceflow.engine.tables.state_registry import StateRegistry
from onceflow.engine.tasks.task_manager import Tasks
from onceflow.engine.tasks.upgrade_table_copies import TableCopies
from onceflow.engine.topology.dataflow_graph import Graph
from onceflow.environment import env
from onceflow.ids import Stamp, new_incarnation
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, rename_incarnation
from onceflow.settings import Settings

log = EventLogger(__name__)


class Parts:
    """The parts of one app's engine in this process."""

    def __init__(
        self,
        app: AppT,
        bootstrap_servers: str,
        settings: Settings,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        """Create the parts; ``replication_factor`` returns the factor for a declared one."""
        self.app = app
        self.state_registry = StateRegistry(app)
        self.topic_registry = TopicRegistry()
        self.context = Context(
            app=app,
            settings=settings,
            incarnation=new_incarnation(env.token_bytes),
            changelog_topics=self.state_registry.changelog_topics,
            schema_topics=self.topic_registry.naming,
            leave=lambda error, code: leave(self.context, self.sender, self.inbox, error, code),
        )
        self.produced: set[str] = set()
        # The driver is made when a worker starts; functions here that lead to it are called later.
        self.epochs: EpochDriver
        self._make_clients(bootstrap_servers, replication_factor)
        self._make_processing()
        self._make_reading()
        self._make_tasks()
        self._make_sinks()
        self._make_watchers()
        self.components = Components()
        self.components.register(
            self.context,
            self.state_registry.aggregates,
            self.state_registry.table_joins,
            self.topic_registry,
            self.key_forms,
            self.gate,
            self.sender,
            self.graph,
            self.stores,
            self.replicas,
            self.inflow.waits,
        )

    def _make_clients(
        self, bootstrap_servers: str, replication_factor: Callable[[int | None], int]
    ) -> None:
        """Create the Kafka clients, and the components that manage topics and offsets."""
        context = self.context
        clients = self.clients = Clients(context=context, bootstrap_servers=bootstrap_servers)
        context.health.authentication_failure = lambda: clients.config.authentication.failure()  # noqa: PLW0108 - a forked worker has its own state
        self.declarations = Declarations(
            app=self.app, clients=clients, replication_factor=replication_factor
        )
        self.positions = Positions(
            app_id=self.app.conf.id, clients=clients, declarations=self.declarations
        )
        self.key_forms = KeyForms(context=context, clients=clients, positions=self.positions)
        # These callbacks lead to components that themselves need the clients.
        clients.recall = self.positions.recall
        clients.forgotten.written_topics = self._written_topics

    def _make_processing(self) -> None:
        """Create the components that agents use: the gate, the sender and the stores."""
        context, clients = self.context, self.clients
        self.gate = Gate(Stamp(0, 0))
        self.tracing = Tracing(app=self.app, gate=self.gate)
        self.inbox = Inbox(
            gate=self.gate,
            fail=context.fail,
            refused=lambda error: self.epochs.send_refused(error),  # noqa: PLW0108
        )
        self.sender = Sender(
            gate=self.gate,
            plain=clients.plain,
            declarations=self.declarations,
            read=context.partition_counts,
        )
        self.graph = Graph(
            context=context, state=self.state_registry, caused=self.sender.timestamps.caused
        )
        self.stores = Stores(
            context=context,
            clients=clients,
            declarations=self.declarations,
            sources=self.state_registry.sources,
        )
        self.replicas = Replicas(stores=self.stores, clients=clients, fail=context.fail)

    def _make_reading(self) -> None:
        """Create the intake and the handling of failed records."""
        context = self.context
        sends, policy = RefusedSends(), FailurePolicy({}, options_of(context.settings))
        letters = DeadLetters(
            context=context,
            clients=self.clients,
            inbox=self.inbox,
            sender=self.sender,
            refused=sends,
            tracing=self.tracing,
        )
        self.inflow = Intake(
            context=context,
            topic_registry=self.topic_registry,
            graph=self.graph,
            gate=self.gate,
            inbox=self.inbox,
            policy=policy,
            letters=letters,
            held_bytes=lambda: self.epochs.work.held_bytes(),  # noqa: PLW0108
        )
        self.failures = Failures(
            context=context,
            gate=self.gate,
            inbox=self.inbox,
            policy=policy,
            letters=letters,
            isolation=self.inflow.isolation,
            let_rest=lambda partition: self.epochs.let_rest(partition),  # noqa: PLW0108
            waits_for_kafka=self.waits_for_kafka,
        )
        self.inflow.calls = Calls(
            context=context,
            tracing=self.tracing,
            failures=self.failures,
            inputs=self.inflow.inputs,
            cursors=self.inflow.cursors,
            moved=self.inflow.release,
        )
        self.refusals = Refusals(
            context=context,
            graph=self.graph,
            clients=self.clients,
            inbox=self.inbox,
            sender=self.sender,
            failures=self.failures,
            sends=sends,
        )

    def _make_tasks(self) -> None:
        """Create the tasks, the components that work on their state, and the group membership."""
        context, state_registry, clients = self.context, self.state_registry, self.clients
        self.tasks = Tasks(
            context=context,
            state_registry=state_registry,
            topic_registry=self.topic_registry,
            graph=self.graph,
            clients=clients,
            stores=self.stores,
            replicas=self.replicas,
            progress=self.inflow.progress,
        )
        self.punctuator = Punctuator(
            context=context,
            state=state_registry,
            gate=self.gate,
            sender=self.sender,
            failures=self.failures,
            graph=self.graph,
            clocks=self.tasks.clocks,
            cursors=self.inflow.cursors,
        )
        self.membership = Membership(
            context=context,
            clients=clients,
            inbox=self.inbox,
            inflow=self.inflow,
            failures=self.failures,
            tasks=self.tasks,
        )
        self.moments = Moments(
            context=context,
            state_registry=state_registry,
            clients=clients,
            declarations=self.declarations,
            positions=self.positions,
            tasks=self.tasks,
        )
        self.copies = TableCopies(
            context=context,
            state_registry=state_registry,
            clients=clients,
            inbox=self.inbox,
            positions=self.positions,
            stores=self.stores,
            tasks=self.tasks.open,
            wake=self.gate.progress.set,
        )

    def _make_sinks(self) -> None:
        """Create the components that deliver rows to two-phase sinks and outbox sinks."""
        context, clients = self.context, self.clients
        self.ledger = Ledger(context=context)
        self.participants = Participants(
            context=context, clients=clients, gate=self.gate, ledger=self.ledger
        )
        self.outbox_sinks = OutboxSinks(
            context=context, clients=clients, inbox=self.inbox, sender=self.sender
        )
        self.branches = BranchSteps(
            context=context,
            clients=clients,
            inbox=self.inbox,
            participants=self.participants,
            ledger=self.ledger,
        )

    def _make_watchers(self) -> None:
        """Create the components that watch topics and the group, and the checks of a takeover."""
        context, state_registry, clients = self.context, self.state_registry, self.clients
        witnesses = Witnesses(clients=clients, positions=self.positions, membership=self.membership)
        clients.witness = witnesses.choose
        self.other_programs = OtherPrograms(
            context=context,
            state_registry=state_registry,
            clients=clients,
            positions=self.positions,
            membership=self.membership,
        )
        self.topic_watch = TopicWatch(
            context=context,
            state_registry=state_registry,
            clients=clients,
            positions=self.positions,
            stores=self.stores,
            other_programs=self.other_programs,
            witnesses=witnesses,
            key_forms=self.key_forms,
            pause=self.inflow.pause,
            on_changelog_configs=self.moments.check_lags,
        )
        self.claim_checks: list[Callable[[], Awaitable[None]]] = [
            lambda: concurrently(self.topic_watch.look(), self.other_programs.let_go()),
            self.moments.begin,
        ]

    def waits_for_kafka(self) -> bool:
        """Return whether Kafka may be the reason why a record takes long."""
        return (
            self.declarations.is_waiting
            or self.key_forms.is_waiting
            or self.clients.admin.silent_s > self.context.settings.record_bound_s / 2
        )

    def _written_topics(self) -> set[str]:
        """Return the topics that this worker's transactions may have written to."""
        outputs = self.declarations.existing - self.context.partition_counts.keys()
        return {*outputs, *self.context.own_topics, *self.produced, *self.sender.produced}

    def make_epochs(self, *others: EndsWithEpoch) -> EpochDriver:
        """Create the driver of the commit protocol; the two-phase sinks must be known.

        ``others`` end with each epoch as well, after the parts that are known here.
        """
        context, state_registry, clients = self.context, self.state_registry, self.clients
        standby = StandbyEpochs(
            context=context,
            state_registry=state_registry,
            positions=self.positions,
            sender=self.sender,
            participants=self.participants,
            inflow=self.inflow,
            tasks=self.tasks,
            copies=self.copies,
        )
        transactions = TransactionJobs(
            context=context,
            state_registry=state_registry,
            clients=clients,
            inbox=self.inbox,
            membership=self.membership,
            positions=self.positions,
            moments=self.moments,
            refusals=self.refusals,
        )
        two_phase = TwoPhase(
            context=context,
            state_registry=state_registry,
            inbox=self.inbox,
            participants=self.participants,
            ledger=self.ledger,
            failures=self.failures,
            inputs=self.inflow.inputs,
            phases=transactions.phases,
        )
        unassigned = UnassignedSends(
            context=context,
            clients=clients,
            inbox=self.inbox,
            sender=self.sender,
            refusals=self.refusals,
        )
        self.epochs = EpochDriver(
            context=context,
            state_registry=state_registry,
            work=self._make_open_epoch(standby, others),
            upgrade_listener=standby,
            transactions=transactions,
            two_phase=two_phase,
            unassigned=unassigned,
            failures=self.failures,
            take_over=self._make_takeover,
            replace_incarnation=self._replace_incarnation,
        )
        return self.epochs

    def _make_open_epoch(
        self, standby: StandbyEpochs, others: Iterable[EndsWithEpoch]
    ) -> OpenEpoch:
        """Create the open epoch, and list the components that end with it, in their order."""
        ending = (
            self.moments,  # before the clocks forget how far they were
            self.tasks.clocks,
            self.tasks.earlier,
            self.punctuator.given_up,
            self.participants.rows,
            self.sender,
            self.inflow,
            self.failures.letters,
            self.failures,
            self.inflow.calls,
            self.refusals,
            self.ledger,
            standby,
            *others,
        )
        return OpenEpoch(
            context=self.context,
            state_registry=self.state_registry,
            clients=self.clients,
            sender=self.sender,
            inflow=self.inflow,
            tasks=self.tasks,
            membership=self.membership,
            participants=self.participants,
            punctuator=self.punctuator,
            standby=standby,
            parts=ending,
        )

    def _make_takeover(self, effect: BeginTakeover) -> TakeoverDriver:
        """Create the driver of one takeover."""
        return TakeoverDriver(
            context=self.context,
            state_registry=self.state_registry,
            topic_registry=self.topic_registry,
            clients=self.clients,
            membership=self.membership,
            tasks=self.tasks,
            positions=self.positions,
            steps=self.branches,
            checks=self.claim_checks,
            effect=effect,
        )

    async def _replace_incarnation(self) -> None:
        """Give the worker a new incarnation, and replace everything that has the old one's name."""
        context = self.context
        previous, context.incarnation = context.incarnation, new_incarnation(env.token_bytes)
        context.former_incarnations |= {previous}
        rename_incarnation(previous, context.incarnation)
        log.warning(
            LogEvent.INCARNATION_REPLACED,
            previous=previous,
            meaning="this worker lost partitions without releasing them, so its sinks fence it; it "
            "continues as a new instance, and no data is lost or duplicated",
        )
        context.board.rename_incarnation(context.incarnation)
        self.stores.lives.end()
        context.succession.forget_report()
        if self.ledger.records is not None:
            self.ledger.records.continue_as(context.incarnation)
        for _ in transactional_ids(self.app.conf.id, context.incarnation):
            self.clients.take_turns()
            await self.clients.replace_producer()
