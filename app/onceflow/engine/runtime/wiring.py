"""Creates the parts of the engine and connects them.

This happens with the app's transport, possibly at import time and without an event loop. Clients,
threads and stores are created when the worker starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from faust.types import AppT

from onceflow.decisions.error_policy import FailurePolicy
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
from onceflow.engine.failures.dead_letters import DeadLetters
from onceflow.engine.failures.failure_handler import Failures, options_of
from onceflow.engine.failures.rejected_sends import RefusedSends
from onceflow.engine.failures.txn_error_attribution import Refusals
from onceflow.engine.intake.async_io import Calls
from onceflow.engine.intake.record_intake import Intake
from onceflow.engine.output.sender import Sender
from onceflow.engine.runtime.app_id_conflict import OtherPrograms
from onceflow.engine.runtime.query_proof_partition import Witnesses
from onceflow.engine.runtime.topic_watcher import TopicWatch
from onceflow.engine.stores.global_replica import Replicas
from onceflow.engine.stores.store_manager import Stores
from onceflow.engine.tasks.task_manager import Tasks
from onceflow.engine.tasks.upgrade_table_copies import TableCopies
from onceflow.engine.topology.dataflow_graph import Graph
from onceflow.environment import env
from onceflow.ids import Stamp, new_incarnation
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, rename_incarnation
from onceflow.settings import Settings

log = EventLogger(__name__)


class Parts(Context):
    """The parts of one app's engine in this process."""

    def __init__(
        self,
        app: AppT,
        bootstrap_servers: str,
        settings: Settings,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        """Create the parts; ``replication_factor`` returns the factor for a declared one."""
        super().__init__(app, settings, new_incarnation(env.token_bytes))
        clients = self.clients = Clients(self, bootstrap_servers)
        self.health.authentication_failure = lambda: clients.config.authentication.failure()  # noqa: PLW0108 - a forked worker has its own state
        self.gate = Gate(Stamp(0, 0))
        # The driver is made when a worker starts; functions here that lead to it are called later.
        self.inbox = Inbox(self.gate, self.fail, lambda error: self.epochs.send_refused(error))  # noqa: PLW0108
        self.declarations = Declarations(app, clients, replication_factor)
        self.waits_for_kafka = lambda: (
            self.declarations.is_waiting
            or self.key_forms.is_waiting
            or clients.admin.silent_s > self.settings.record_bound_s / 2
        )
        self.positions = Positions(app.conf.id, clients, self.declarations)
        self.key_forms = KeyForms(self, clients, self.positions)
        clients.recall = self.positions.recall
        self.sender = Sender(self.gate, clients.plain, self.declarations, self.partition_counts)
        self.graph = Graph(self, self.sender.timestamps.caused)
        self.stores = Stores(self, clients, self.declarations)
        self.replicas = Replicas(self.stores, clients, self.fail)
        self._make_reading()
        witnesses = Witnesses(clients, self.positions, self.membership)
        clients.witness = witnesses.choose
        self.ledger = Ledger(self)
        self.participants = Participants(self, clients, self.gate, self.ledger)
        self.outbox_sinks = OutboxSinks(self, clients, self.inbox, self.sender)
        self.branches = BranchSteps(self, clients, self.inbox, self.participants, self.ledger)
        self.other_programs = OtherPrograms(self, clients, self.positions, self.membership)
        self.topic_watch = TopicWatch(
            *(self, clients, self.positions, self.stores, self.other_programs, witnesses),
            self.inflow.pause,
        )
        self.moments = Moments(self, clients, self.declarations, self.positions, self.tasks)
        self.topic_watch.on_changelog_configs = self.moments.check_lags
        self.claim_checks: list[Callable[[], Awaitable[None]]] = [
            lambda: concurrently(self.topic_watch.look(), self.other_programs.let_go()),
            self.moments.begin,
        ]
        self.copies = TableCopies(
            *(self, clients, self.inbox, self.positions, self.stores, self.tasks.open),
            self.gate.progress.set,
        )
        self.epochs: EpochDriver
        self.produced: set[str] = set()
        clients.forgotten.written_topics = self._written_topics

    def _written_topics(self) -> set[str]:
        """Return the topics that this worker's transactions may have written to."""
        outputs = self.declarations.existing - self.partition_counts.keys()
        return {*outputs, *self.own_topics, *self.produced, *self.sender.produced}

    def _make_reading(self) -> None:
        """Create the intake, the handling of failed records, tasks, and the group membership."""
        sends, policy = RefusedSends(), FailurePolicy({}, options_of(self.settings))
        letters = DeadLetters(self, self.clients, self.inbox, self.sender, sends)
        self.inflow = Intake(
            *(self, self.gate, self.inbox, policy, letters),
            lambda: self.epochs.work.held_bytes(),  # noqa: PLW0108
        )
        self.failures = Failures(
            self,
            self.gate,
            self.inbox,
            policy,
            letters,
            self.inflow.isolation,
            lambda partition: self.epochs.let_rest(partition),  # noqa: PLW0108
        )
        self.inflow.calls = Calls(
            self, self.failures, self.inflow.inputs, self.inflow.cursors, self.inflow.release
        )
        self.refusals = Refusals(
            self, self.graph, self.clients, self.inbox, self.sender, self.failures, sends
        )
        self.tasks = Tasks(
            self, self.graph, self.clients, self.stores, self.replicas, self.inflow.progress
        )
        self.punctuator = Punctuator(
            self, self.gate, self.failures, self.graph, self.tasks.clocks, self.inflow.cursors
        )
        self.membership = Membership(
            self, self.clients, self.inbox, self.inflow, self.failures, self.tasks
        )

    def make_epochs(self, *others: EndsWithEpoch) -> EpochDriver:
        """Create the driver of the commit protocol; the two-phase sinks must be known.

        ``others`` end with each epoch as well, after the parts that are known here.
        """
        tasks, given_up = self.tasks, self.punctuator.given_up
        standby = StandbyEpochs(self, self.positions, self.inflow, tasks, self.copies)
        ending = (
            self.moments,  # before the clocks forget how far they were
            *(tasks.clocks, tasks.earlier, given_up, self.participants.rows, self.sender),
            *(self.inflow, self.failures.letters, self.failures, self.inflow.calls),
            *(self.refusals, self.ledger, standby, *others),
        )
        work = OpenEpoch(
            *(self, self.clients, self.sender, self.inflow, tasks, self.membership),
            *(self.participants, self.punctuator, standby, ending),
        )
        transactions = TransactionJobs(
            *(self, self.clients, self.inbox, self.membership, self.positions, self.moments),
            self.refusals,
        )
        two_phase = TwoPhase(
            self,
            self.inbox,
            self.participants,
            self.ledger,
            self.failures,
            self.inflow.inputs,
            transactions.phases,
        )
        unassigned = UnassignedSends(self, self.clients, self.inbox, self.sender, self.refusals)
        take_over = partial(
            TakeoverDriver,
            self,
            self.clients,
            self.membership,
            self.tasks,
            self.positions,
            self.branches,
            self.claim_checks,
        )
        self.epochs = EpochDriver(
            self,
            work,
            transactions,
            two_phase,
            unassigned,
            self.failures,
            take_over,
            self._replace_incarnation,
        )
        return self.epochs

    async def _replace_incarnation(self) -> None:
        """Give the worker a new incarnation, and replace everything that has the old one's name."""
        previous, self.incarnation = self.incarnation, new_incarnation(env.token_bytes)
        self.former_incarnations |= {previous}
        rename_incarnation(previous, self.incarnation)
        log.warning(
            LogEvent.INCARNATION_REPLACED,
            previous=previous,
            meaning="this worker lost partitions without releasing them, so its sinks fence it; it "
            "continues as a new instance, and no data is lost or duplicated",
        )
        self.board.rename_incarnation(self.incarnation)
        self.stores.lives.end()
        self.succession.forget_report()
        if self.ledger.records is not None:
            self.ledger.records.continue_as(self.incarnation)
        for _ in transactional_ids(self.app.conf.id, self.incarnation):
            self.clients.take_turns()
            await self.clients.replace_producer()
