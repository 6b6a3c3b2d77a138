"""The two-phase sinks of a worker: a thread for each, and calls that are retried.

Participants block, and each is called from one thread only, so that a roll-back never overtakes its
PREPARE. A call that never returns ends the worker. Prepared transactions must be finished,
so these calls are retried without end, with growing delays and an alarm. `two_phase` makes them for
this worker's own epochs, `branch_resolution` for branches that were left behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from faust.types import AppT, TopicT

from onceflow.decisions.commit.branch_recovery import Participants as Configured
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.execution.effect_admission import SINK_ROWS, admit_effect
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.stream_reader import Batch, Blamed, HandedOut, Reader, Suspected
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    OutcomeUnknown,
    OutsideRecord,
    ParticipantUnavailable,
    SerializationError,
)
from onceflow.ids import BranchId, Incarnation
from onceflow.kafka.threads import CallThread
from onceflow.limits import (
    FINISH_S_MAX,
    PARTICIPANT_RETRY_S,
    PARTICIPANT_RETRY_S_MAX,
    PARTICIPANT_ROWS_BYTES_MAX,
    PARTICIPANT_STOP_S,
    PARTICIPANTS_MAX,
)
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.gid import Scope
from onceflow.sinks.participant import EncodedRows, FinishOutcome, MarkerRow, Participant

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.upgrade_role import Succession
    from onceflow.engine.delivery.coordinator_reports import Ledger
    from onceflow.engine.execution.event import RecordEvent
    from onceflow.engine.execution.gate import Gate
    from onceflow.sinks.outbox import OutboxSink

log = EventLogger(__name__)

T = TypeVar("T")
STUCK_FACTOR = 3
"""A call that takes this many times its bound counts as stuck, and the worker ends."""

S = TypeVar("S", "Participant", "OutboxSink")


class BufferedRows(NamedTuple):
    """The rows of one yield."""

    encoded: EncodedRows
    agent: str
    batch: Batch
    blamed: Blamed
    record: RecordEvent | None = None

    @property
    def suspected(self) -> Suspected:
        """The agent and the records to blame if the sink refuses the rows."""
        return Suspected(self.agent, self.batch.stamp, self.blamed)


class EpochRows(EndsWithEpoch):
    """The rows of the open epoch by participant, each with the records that it was made of.

    Yielded values are encoded at once, so that an error has a record to blame. They are kept until
    the epoch is prepared or aborted.

    Fields:
        opened: the worker's participants by name.
        size_bytes: of all rows; an epoch ends early when they are many.
    """

    def __init__(self, gate: Gate, succession: Succession) -> None:
        self.opened: dict[str, Participant] = {}
        self.size_bytes = 0
        self._gate = gate
        self._succession = succession
        self._rows: dict[str, list[BufferedRows]] = {}
        self._sizes_bytes: dict[str, int] = {}

    def add(self, participant: Participant, value: object, reader: Reader) -> None:
        """Encode and keep the value that an agent yielded.

        Raises:
            OutsideRecord: the record is finished already.
            StaleAttempt: the record's attempt was aborted; the rows are dropped.
        """
        if self.opened.get(participant.name) is not participant:
            raise ConfigError(
                f"The sink {participant.name} was added while the worker was running, but "
                "two-phase-commit sinks must be opened before processing starts. The current "
                "transaction will not be committed. Pass the sink to the agent as sink=[...], and "
                "start again."
            )
        held = record_of(reader, participant.name, self._gate)
        encoded = encoded_for(participant, value)
        if self._succession.is_silent:
            return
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
        rows.append(BufferedRows(encoded, reader.agent, held.batch, held.blamed, held.record))

    def of(self, name: str) -> list[BufferedRows]:
        """Return the rows for a participant, in the order of the yields."""
        rows, left_out = self._rows.get(name, []), self._gate.left_out
        return [each for each in rows if each.record not in left_out] if left_out else rows

    def exist(self) -> bool:
        """Return whether any participant has rows."""
        return bool(self._rows)

    def committed(self, ended: EpochEnded) -> None:
        """Drop all rows: the sinks have them."""
        self.aborted(ended)

    def aborted(self, ended: EpochEnded) -> None:
        del ended
        self._gate.left_out.clear()
        if self._rows:
            self._rows.clear()
            self._sizes_bytes.clear()
            self.size_bytes = 0


def encoded_for(sink: Participant | OutboxSink, value: object) -> EncodedRows:
    """Encode the value that an agent yielded. Retries do not help if that is refused."""
    try:
        return sink.encode(value)
    except SerializationError as error:
        error.is_lasting = True
        raise


def record_of(reader: Reader, sink: str, gate: Gate) -> HandedOut:
    """Return the records that an agent's yield for a sink is made of."""
    held = reader.in_hand()
    if held is None:
        raise OutsideRecord(
            f"{reader.agent} yielded rows for {sink} without a record in progress, for example "
            "after event.ack(). The rows were discarded, because the record may already be "
            "committed. Yield them before the record is finished."
        )
    admit_effect(gate, held.record, SINK_ROWS, sink)
    return held


def sinks_by_name(
    app: AppT, sinks_of: Callable[[Any], Iterable[S]]
) -> tuple[dict[str, S], dict[str, set[str]]]:
    """Return the sinks of all agents by name, and by the same names the topics that feed them.

    ``sinks_of`` returns the sinks of one agent.
    """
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


class Seat:
    """One participant and its thread, which makes all calls except ``encode``."""

    def __init__(self, participant: Participant, unavailable: Callable[[str], None]) -> None:
        self.participant = participant
        self._unavailable = unavailable
        self._thread = CallThread(f"onceflow-{participant.name}")
        self._turn = asyncio.Lock()

    @property
    def name(self) -> str:
        return self.participant.name

    async def call(self, operation: Callable[..., T], *arguments: object, bound_s: float) -> T:
        """Call the participant once; its errors are raised.

        Raises:
            OutcomeUnknown: the call is stuck; the worker must end.
        """
        async with self._turn:
            return await self._thread.run(operation, *arguments, timeout_s=bound_s * STUCK_FACTOR)

    async def insist(self, operation: Callable[..., T], *arguments: object) -> T:
        """Call the participant until it answers."""
        wait_s, since_s = PARTICIPANT_RETRY_S, env.monotonic()
        while True:
            try:
                return await self.call(operation, *arguments, bound_s=FINISH_S_MAX)
            except ParticipantUnavailable as error:
                reason = str(error)
            self._unavailable(self.name)
            log.error(
                LogEvent.PARTICIPANT_UNAVAILABLE,
                participant=self.name,
                operation=operation.__name__,
                since_s=round(env.monotonic() - since_s, 1),
                error=reason,
                meaning="the worker retries until the sink is available; work that needs the sink "
                "waits, and no data is lost",
            )
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    async def stop(self) -> None:
        """Close the connections, within a bound, so that a dead server delays nothing."""
        closing = self._thread.run(self.participant.close, timeout_s=PARTICIPANT_STOP_S)
        with suppress(OutcomeUnknown):
            await closing
        self._thread.stop()


class Participants:
    """All two-phase sinks of this worker, and the rows of the open epoch for them."""

    def __init__(self, context: Context, clients: Clients, gate: Gate, ledger: Ledger) -> None:
        self.context = context
        self.clients = clients
        self.ledger = ledger
        self.rows = EpochRows(gate, context.succession)
        self.seats: dict[str, Seat] = {}

    @property
    def configured(self) -> Configured:
        """Whether the app has two-phase sinks."""
        return Configured.CONFIGURED if self.seats else Configured.NONE

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.seats))

    async def start(self) -> None:
        """Open the two-phase sinks of all agents."""
        found = self._configured()
        if not found:
            return
        cluster_id = await self.clients.admin.cluster_id()
        scope = Scope.of(cluster_id, self.context.app.conf.id)
        self.ledger.require()
        self.seats = {name: Seat(each, self._unavailable) for name, each in found.items()}
        opened = [seat.call(seat.participant.open, scope, bound_s=FINISH_S_MAX) for seat in self]
        for error in await asyncio.gather(*opened, return_exceptions=True):
            if error is not None:
                raise error
        self.rows.opened.update(found)
        self.ledger.scope, self.ledger.names = scope, self.names
        log.info(LogEvent.PARTICIPANTS_OPENED, participants=sorted(found), scope=scope.scope)

    def _configured(self) -> dict[str, Participant]:
        found, _ = sinks_by_name(self.context.app, lambda agent: agent.participants)
        if len(found) > PARTICIPANTS_MAX:
            raise ConfigError(
                f"The app has {len(found)} two-phase-commit sinks, but the limit is "
                f"{PARTICIPANTS_MAX}, because every commit marker lists them. No records were "
                "processed. Split the app into several applications."
            )
        return found

    def _unavailable(self, name: str) -> None:
        self.context.metrics.update(catalogue.PARTICIPANT_FAILURES, 1, name)
        self.context.trouble.note(ParticipantUnavailable(f"the sink {name} is unavailable"))

    def __iter__(self) -> Iterator[Seat]:
        return iter(self.seats.values())

    async def stop(self) -> None:
        """Close all sinks; the next owner finishes the prepared transactions."""
        await asyncio.gather(*(seat.stop() for seat in self))

    async def branches(
        self, incarnations: frozenset[Incarnation] | None
    ) -> frozenset[tuple[str, BranchId]]:
        """List the prepared branches of these incarnations; with None, of all."""

        async def listed(seat: Seat) -> list[tuple[str, BranchId]]:
            found = await seat.insist(seat.participant.branches)
            return [(seat.name, branch) for branch in found]

        lists = await asyncio.gather(*(listed(seat) for seat in self.seats.values()))
        return frozenset(
            (name, branch)
            for found in lists
            for name, branch in found
            if incarnations is None or branch.incarnation in incarnations
        )

    async def commit_branches(
        self, branches: Iterable[tuple[str, BranchId]]
    ) -> set[tuple[str, BranchId]]:
        """Commit branches; returns those that are missing."""

        async def committed(name: str, branch: BranchId) -> FinishOutcome:
            seat, started_s = self.seats[name], env.monotonic()

            def commit_branch() -> FinishOutcome:
                outcome = seat.participant.commit(branch)
                self.context.crash(CrashPoint.DURING_FINISH)
                return outcome

            outcome = await seat.insist(commit_branch)
            self.context.metrics.update(
                catalogue.BRANCH_COMMIT_DURATION, env.monotonic() - started_s, name
            )
            return outcome

        wanted = sorted(branches)
        outcomes = await asyncio.gather(*(committed(*each) for each in wanted))
        return {
            each
            for each, outcome in zip(wanted, outcomes, strict=True)
            if outcome is FinishOutcome.MISSING
        }

    async def roll_back_branches(self, branches: Iterable[tuple[str, BranchId]]) -> None:
        await asyncio.gather(
            *(
                self.seats[name].insist(self.seats[name].participant.roll_back, branch)
                for name, branch in sorted(branches)
            )
        )

    async def raise_markers(self, incarnations: Iterable[Incarnation]) -> None:
        """Make later PREPAREs of these incarnations fail in every sink; tried once.

        Raises:
            ParticipantUnavailable: a sink did not answer; list its branches before you try again.
        """
        raised = [
            seat.call(seat.participant.raise_marker, incarnation, bound_s=FINISH_S_MAX)
            for seat in self.seats.values()
            for incarnation in sorted(incarnations)
        ]
        for error in await asyncio.gather(*raised, return_exceptions=True):
            if error is not None:
                raise error

    async def marker_rows(
        self, incarnations: Iterable[Incarnation]
    ) -> dict[tuple[str, Incarnation], MarkerRow | None]:
        """Read the marker rows of these incarnations in every sink."""

        async def read(seat: Seat, incarnation: Incarnation) -> MarkerRow | None:
            return await seat.insist(seat.participant.marker_row, incarnation)

        wanted = [(seat, each) for seat in self.seats.values() for each in sorted(incarnations)]
        found = await asyncio.gather(*(read(*each) for each in wanted))
        return {
            (seat.name, incarnation): row
            for (seat, incarnation), row in zip(wanted, found, strict=True)
        }
