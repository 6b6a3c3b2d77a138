"""Calls a worker's two-phase-commit sinks, each on its own thread.

Sink calls are blocking. Each sink has only one thread, so a rollback can never run before
the PREPARE that it undoes. If a call never returns, the worker exits.

A prepared transaction must always be committed or rolled back. So commits and rollbacks
are retried indefinitely, with backoff, and each failure is logged.

Two modules make these calls. `two_phase_commit` handles this worker's own transactions.
`prepared_txn_resolution` handles leftover transactions, such as those of a crashed worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from faust.types import AppT, TopicT

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.prepared_txn_recovery import TwoPhaseSinkPresence as Configured
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.side_effect_guard import SINK_ROWS, admit_send_or_write
from onceflow.engine.execution.stream_reader import (
    DeliveredRecords,
    FailureOffsetRange,
    InFlightBatch,
    StreamReader,
    SuspectedFailureRecords,
)
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    OutcomeUnknown,
    OutsideRecord,
    ParticipantUnavailable,
    SerializationError,
)
from onceflow.ids import BranchId, Incarnation
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.limits import (
    FINISH_S_MAX,
    PARTICIPANT_RETRY_S,
    PARTICIPANT_RETRY_S_MAX,
    PARTICIPANT_ROWS_BYTES_MAX,
    PARTICIPANT_STOP_S,
    PARTICIPANTS_MAX,
)
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import EncodedRows, FinishOutcome, MarkerRow, Participant
from onceflow.sinks.sql_table import SqlTableSink

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.upgrade_role_enforcement import UpgradeState
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.coordinator_reports import CoordinatorEpochReporter
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.sinks.outbox import OutboxSink

log = EventLogger(__name__)

STUCK_FACTOR = 3
"""A sink call counts as stuck once it has run for this multiple of its timeout.

The worker then exits.
"""


class ColumnKnowledge(Enum):
    """How well a SQL sink knows the columns of its table when it encodes a value."""

    CACHED = auto()
    UNAVAILABLE = auto()
    """The value does not fit the cached columns, and the database does not respond."""


class UnconfirmedRejectionError(Exception):
    """A value does not fit a SQL sink's cached columns, which may be outdated."""

    def __init__(self, sink: SqlTableSink, error: SerializationError) -> None:
        super().__init__()
        self.sink, self.error = sink, error


class BufferedRows(NamedTuple):
    """The encoded rows for one value that an agent yielded to a two-phase sink.

    It also identifies the agent and the input records that produced the value.
    """

    encoded: EncodedRows
    agent: str
    batch: InFlightBatch
    culprits: FailureOffsetRange
    record: RecordEvent | None = None

    @property
    def failure_suspects(self) -> SuspectedFailureRecords:
        """The agent and input records that produced these rows.

        They are blamed for the failure if the sink rejects the rows.
        """
        return SuspectedFailureRecords(self.agent, self.batch.attempt_id, self.culprits)


class EpochRowBuffer(EpochListener):
    """Buffers the current transaction's rows for each two-phase sink.

    Each row is stored with the input records that produced it. A yielded value is encoded
    immediately, so that an encoding error can be attributed to a record. The rows are kept until
    the transaction is committed or aborted.

    Fields:
        opened: the worker's open two-phase sinks, by name.
        size_bytes: the total size of the rows. If this size grows large, the transaction is
            committed early.
    """

    def __init__(self, gate: RecordDeliveryGate, upgrade: UpgradeState) -> None:
        self.opened: dict[str, Participant] = {}
        self.size_bytes = 0
        self._gate = gate
        self._upgrade = upgrade
        self._rows: dict[str, list[BufferedRows]] = {}
        self._sizes_bytes: dict[str, int] = {}

    def add(
        self,
        participant: Participant,
        value: object,
        reader: StreamReader,
        columns: ColumnKnowledge = ColumnKnowledge.CACHED,
    ) -> DeliveredRecords:
        """Encode and buffer a value for a two-phase sink, and return the records that yielded it.

        Raises:
            OutsideRecord: the agent has already finished its input record.
            StaleAttempt: the input record's transaction was aborted. The rows are dropped.
        """
        if self.opened.get(participant.name) is not participant:
            raise ConfigError(
                f"The sink {participant.name} was added while the worker was running, but "
                "two-phase-commit sinks must be opened before processing starts. The current "
                "transaction will not be committed. Pass the sink to the agent as sink=[...], and "
                "start again."
            )
        in_flight = require_in_flight_record(reader, participant.name, self._gate)
        encoded = encode_for_sink(participant, value, columns)
        if self._upgrade.policy.is_shadow:
            return in_flight
        size_bytes = self._sizes_bytes.get(participant.name, 0) + encoded.size_bytes
        if size_bytes > PARTICIPANT_ROWS_BYTES_MAX:
            raise SerializationError(
                f"The rows for {participant.name} in one transaction exceed "
                f"{PARTICIPANT_ROWS_BYTES_MAX >> 20} MiB. They were discarded with the "
                "transaction, and its records will be retried in smaller transactions. Yield less "
                "data per record, or lower commit_records."
            )
        self._sizes_bytes[participant.name] = size_bytes
        self.size_bytes += encoded.size_bytes
        rows = self._rows.setdefault(participant.name, [])
        rows.append(
            BufferedRows(
                encoded, reader.agent, in_flight.batch, in_flight.culprits, in_flight.record
            )
        )
        return in_flight

    def get_rows(self, name: str) -> list[BufferedRows]:
        """Return the buffered rows for one sink, in the order in which they were yielded."""
        rows, excluded = self._rows.get(name, []), self._gate.excluded_records
        return [each for each in rows if each.record not in excluded] if excluded else rows

    def has_rows(self) -> bool:
        """Return whether any sink has buffered rows."""
        return bool(self._rows)

    def on_commit(self, ended: EpochEnded) -> None:
        """Clear the buffer, since the sinks now have the rows."""
        self.on_abort(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._gate.excluded_records.clear()
        if self._rows:
            self._rows.clear()
            self._sizes_bytes.clear()
            self.size_bytes = 0


def encode_for_sink(
    sink: Participant | OutboxSink, value: object, columns: ColumnKnowledge
) -> EncodedRows:
    """Encode a value that an agent yielded as rows for a sink.

    A `SerializationError` is marked as permanent, because a retry would fail in the same way.
    """
    try:
        if columns is ColumnKnowledge.UNAVAILABLE and isinstance(sink, SqlTableSink):
            return sink.encode_unchecked(value)
        return sink.encode(value)
    except SerializationError as error:
        error.is_lasting = True
        if columns is ColumnKnowledge.CACHED and isinstance(sink, SqlTableSink):
            raise UnconfirmedRejectionError(sink, error) from error
        raise


def require_in_flight_record(
    reader: StreamReader, sink: str, gate: RecordDeliveryGate
) -> DeliveredRecords:
    """Return the input records that an agent is processing when it yields rows to a sink.

    Also check that the rows may join the current transaction (see `admit_send_or_write`). Raise
    `OutsideRecord` if the agent is not processing any record.
    """
    in_flight = reader.get_in_flight()
    if in_flight is None:
        raise OutsideRecord(
            f"{reader.agent} yielded rows for {sink} without a record in progress, for example "
            "after event.ack(). The rows were discarded, because the record may already be "
            "committed. Yield them before the record is finished."
        )
    admit_send_or_write(gate, in_flight.record, SINK_ROWS, sink)
    return in_flight


def collect_sinks[S: ("Participant", "OutboxSink")](
    app: AppT, sinks_of: Callable[[Any], Iterable[S]]
) -> tuple[dict[str, S], dict[str, set[str]]]:
    """Bind all agents' sinks to the app; return them and their input topics, by sink name."""
    found: dict[str, S] = {}
    topics: dict[str, set[str]] = {}
    for agent in app.agents.values():
        for sink in sinks_of(agent):
            if not isinstance(agent.channel, TopicT):
                raise ConfigError(
                    f"Agent {agent.name} has the sink {sink.name} but reads no topic, so there are "
                    "no offsets to commit its rows with. No records were processed. Have the agent "
                    "read a Kafka topic."
                )
            if found.setdefault(sink.name, sink) is not sink:
                raise ConfigError(
                    f"Two sinks are named {sink.name}, so their writes could not be distinguished. "
                    "No records were processed. Share one sink object between the agents, or give "
                    "one of the sinks a different name=."
                )
            channel = agent.channel
            topics.setdefault(sink.name, set()).update(channel.topics)
    return found, topics


class TwoPhaseSinkCaller:
    """Calls one two-phase sink on a dedicated thread.

    Every call to the sink runs on that thread, except ``encode``.
    """

    def __init__(self, participant: Participant, on_unavailable: Callable[[str], None]) -> None:
        self.participant = participant
        self._on_unavailable = on_unavailable
        self._thread = BlockingCallThread(f"onceflow-{participant.name}")
        self._lock = asyncio.Lock()

    @property
    def name(self) -> str:
        return self.participant.name

    async def call[T](self, operation: Callable[..., T], *arguments: object, timeout_s: float) -> T:
        """Run one blocking sink operation on the sink's thread, without retries.

        Any exception from the operation is propagated.

        Raises:
            OutcomeUnknown: the operation has not returned after `STUCK_FACTOR` times
                ``timeout_s``. The worker must exit.
        """
        async with self._lock:
            return await self._thread.run(
                operation,
                *arguments,
                timeout_s=timeout_s * STUCK_FACTOR,
                has_advanced=env.watch_imports(),
            )

    async def call_with_retries[T](
        self, name: str, operation: Callable[..., T], *arguments: object
    ) -> T:
        """Call the sink, retrying with backoff for as long as it is unavailable.

        ``name`` identifies the operation in the log.
        """
        wait_s, since_s = PARTICIPANT_RETRY_S, env.monotonic()
        while True:
            try:
                return await self.call(operation, *arguments, timeout_s=FINISH_S_MAX)
            except ParticipantUnavailable as error:
                reason = str(error)
            self._on_unavailable(self.name)
            log.error(
                LogEvent.PARTICIPANT_UNAVAILABLE,
                participant=self.name,
                operation=name,
                since_s=round(env.monotonic() - since_s, 1),
                error=reason,
                meaning="the worker retries until the sink is available; work that needs the sink "
                "waits, and no data is lost",
            )
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    async def stop(self) -> None:
        """Close the connections with a timeout, so that a dead server cannot delay shutdown."""
        closing = self._thread.run(self.participant.close, timeout_s=PARTICIPANT_STOP_S)
        with suppress(OutcomeUnknown):
            await closing
        self._thread.stop()


class TwoPhaseSinkSet:
    """Manages a worker's two-phase sinks, and the rows that are buffered for them."""

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        gate: RecordDeliveryGate,
        reports: CoordinatorEpochReporter,
    ) -> None:
        self.context = context
        self.clients = clients
        self.reports = reports
        self.rows = EpochRowBuffer(gate, context.upgrade)
        self.handles: dict[str, TwoPhaseSinkCaller] = {}

    @property
    def configured(self) -> Configured:
        """Whether the app has two-phase sinks."""
        return Configured.CONFIGURED if self.handles else Configured.NONE

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.handles))

    async def start(self) -> None:
        """Open the two-phase sinks of all agents."""
        found = self._collect_two_phase_sinks()
        if not found:
            return
        cluster_id = await self.clients.admin.fetch_cluster_id()
        scope = Scope.of(cluster_id, self.context.app.conf.id)
        self.handles = {
            name: TwoPhaseSinkCaller(each, self._on_unavailable) for name, each in found.items()
        }
        opened = [
            handle.call(handle.participant.open, scope, timeout_s=FINISH_S_MAX) for handle in self
        ]
        for error in await asyncio.gather(*opened, return_exceptions=True):
            if error is not None:
                raise error
        self.rows.opened.update(found)
        self.reports.scope, self.reports.sink_names = scope, self.names
        log.info(LogEvent.PARTICIPANTS_OPENED, participants=sorted(found), scope=scope.scope)

    def _collect_two_phase_sinks(self) -> dict[str, Participant]:
        found, _ = collect_sinks(self.context.app, lambda agent: agent.participants)
        if len(found) > PARTICIPANTS_MAX:
            raise ConfigError(
                f"The app has {len(found)} two-phase-commit sinks, but the limit is "
                f"{PARTICIPANTS_MAX}, because every commit marker lists them. No records were "
                "processed. Split the app into several applications."
            )
        return found

    def _on_unavailable(self, name: str) -> None:
        self.context.metrics.update(metric_definitions.PARTICIPANT_FAILURES, 1, name)
        self.context.transient_errors.record(
            ParticipantUnavailable(f"the sink {name} is unavailable")
        )

    def __iter__(self) -> Iterator[TwoPhaseSinkCaller]:
        return iter(self.handles.values())

    async def stop(self) -> None:
        """Close all sinks.

        Transactions that are still prepared are left to the next owner of this worker's partitions.
        """
        await asyncio.gather(*(handle.stop() for handle in self))

    async def list_prepared_transactions(
        self, incarnations: frozenset[Incarnation] | None
    ) -> frozenset[tuple[str, BranchId]]:
        """List the prepared transactions in all sinks.

        If ``incarnations`` is not None, list only the transactions of these worker instances.
        """

        async def list_in_sink(handle: TwoPhaseSinkCaller) -> list[tuple[str, BranchId]]:
            found = await handle.call_with_retries("branches", handle.participant.branches)
            return [(handle.name, branch) for branch in found]

        lists = await asyncio.gather(*(list_in_sink(handle) for handle in self.handles.values()))
        return frozenset(
            (name, branch)
            for found in lists
            for name, branch in found
            if incarnations is None or branch.incarnation in incarnations
        )

    async def commit_prepared_transactions(
        self, branches: Iterable[tuple[str, BranchId]]
    ) -> set[tuple[str, BranchId]]:
        """Commit prepared transactions, each given as a (sink name, transaction id) pair.

        Return the pairs whose transaction is missing from the sink.
        """

        async def commit_in_sink(name: str, branch: BranchId) -> FinishOutcome:
            handle, started_s = self.handles[name], env.monotonic()

            def commit_transaction() -> FinishOutcome:
                outcome = handle.participant.commit(branch)
                self.context.crash_if_configured(CrashPoint.DURING_FINISH)
                return outcome

            outcome = await handle.call_with_retries("commit_branch", commit_transaction)
            self.context.metrics.update(
                metric_definitions.BRANCH_COMMIT_DURATION, env.monotonic() - started_s, name
            )
            return outcome

        wanted = sorted(branches)
        outcomes = await asyncio.gather(*(commit_in_sink(*each) for each in wanted))
        return {
            each
            for each, outcome in zip(wanted, outcomes, strict=True)
            if outcome is FinishOutcome.MISSING
        }

    async def roll_back_prepared_transactions(
        self, branches: Iterable[tuple[str, BranchId]]
    ) -> None:
        await asyncio.gather(
            *(
                self.handles[name].call_with_retries(
                    "roll_back", self.handles[name].participant.roll_back, branch
                )
                for name, branch in sorted(branches)
            )
        )

    async def fence_in_sinks(self, incarnations: Collection[Incarnation]) -> None:
        """Fence these worker instances in every sink, so that their later PREPAREs fail.

        Failed calls are not retried.

        Raises:
            ParticipantUnavailable: a sink did not respond. An instance may still be unfenced
                there, and may have prepared another transaction. So list the sink's prepared
                transactions before you try again.
        """
        calls = [
            handle.call(handle.participant.raise_marker, incarnation, timeout_s=FINISH_S_MAX)
            for handle in self.handles.values()
            for incarnation in sorted(incarnations)
        ]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if error is not None:
                raise error

    async def read_marker_rows(
        self, incarnations: Iterable[Incarnation]
    ) -> dict[tuple[str, Incarnation], MarkerRow | None]:
        """Read each worker instance's marker row from every sink.

        A marker row says which transaction the instance committed last. The result is keyed by
        (sink name, instance). None means that the row does not exist.
        """

        async def read_row(
            handle: TwoPhaseSinkCaller, incarnation: Incarnation
        ) -> MarkerRow | None:
            return await handle.call_with_retries(
                "marker_row", handle.participant.marker_row, incarnation
            )

        wanted = [
            (handle, each) for handle in self.handles.values() for each in sorted(incarnations)
        ]
        found = await asyncio.gather(*(read_row(*each) for each in wanted))
        return {
            (handle.name, incarnation): row
            for (handle, incarnation), row in zip(wanted, found, strict=True)
        }
