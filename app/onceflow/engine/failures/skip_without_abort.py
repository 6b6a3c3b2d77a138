"""Ends failed records without an abort, if the open epoch has no effects of them.

This is done for a record that no retry can help, and for which nothing was sent or written. The
other records of the epoch are not processed again, and the other agents are not disturbed.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, cast

from faust.exceptions import DecodeError

from onceflow.decisions.error_policy import Failure, FailureKind, FailurePolicy
from onceflow.engine.execution.batch_slicing import part_of
from onceflow.engine.execution.gate import is_overtaken
from onceflow.engine.execution.stream_reader import Batch, Blamed, Reader, Suspected
from onceflow.errors import (
    ColumnDecodeError,
    DeserializationError,
    RecordError,
    RowsRefused,
    SerializationError,
)
from onceflow.ids import Offset

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.execution.event import RecordEvent
    from onceflow.engine.execution.gate import Gate
    from onceflow.engine.failures.dead_letters import DeadLetters

_ENDED_PER_TURN = 4
"""Records that are ended before other agents run: about a millisecond, while their turns take
several. So a broken table takes less than a tenth of the time while others are busy."""

_OF_VALUES = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RecordError,
    TypeError,
    ValueError,
)
"""Errors that the value of a record usually causes. Other errors may come from a service."""

_UNREADABLE = (DecodeError, DeserializationError)
"""Errors that an agent gets when it reads a key or a column that cannot be decoded."""


class Fault(NamedTuple):
    """An agent failed on records; ``record`` is one of them, as the agent got it."""

    suspected: Suspected
    record: RecordEvent | None
    error: BaseException


@dataclass(eq=False)
class EndingHere:
    """Ends records of the open epoch, and those that an aborted attempt gave up."""

    context: Context
    gate: Gate
    inbox: Inbox
    policy: FailurePolicy
    letters: DeadLetters

    def __post_init__(self) -> None:
        self.gate.given_up = self._come_to
        self._ended = 0

    def _come_to(self, batch: Batch, agent: str) -> None:
        self.letters.end(self.policy.options_of(agent).ending, batch.run, 0, agent)

    def can_end(self, fault: Fault) -> bool:
        """Return whether a record is to end at once, and may end in the open epoch."""
        suspected, record, error = fault
        return (
            suspected.blamed.records == 1
            and suspected.stamp is self.gate.stamp
            and record is not None
            and record.is_untouched
            and self.policy.ending_at_once(failure_of(suspected, error)) is not None
        )

    def end(self, fault: Fault) -> None:
        """End the record of a fault that `can_end`.

        If its agent has it in hand, it stays in progress until the agent asks for the next one.
        Sends and table writes for the record are refused until then.
        """
        suspected, record, error = fault
        failure = failure_of(suspected, error)
        self.policy.ended(failure)
        self.letters.failed(suspected, error)
        if record is not None:
            self.leave(record, suspected.agent)

    def leave(self, record: RecordEvent, agent: str) -> None:
        """Give a record up: its rows are left out, and further sends and table writes refused."""
        self.gate.left_out.add(record)
        self.letters.end(
            self.policy.options_of(agent).ending, record.batch.run, record.index, agent
        )
        record.live = None if record.live else record.live

    async def make_way(self) -> None:
        """Let the other agents work after some ended records, so that these do not hold them up."""
        self._ended += 1
        if self._ended % _ENDED_PER_TURN == 0:
            await asyncio.sleep(0)

    def can_go_on(self, reader: Reader, record: RecordEvent, held: Blamed) -> bool:
        """Return whether an agent that raised can be started again within the epoch.

        It cannot if it holds records besides ``held``: they would be lost with it. Nor if another
        actor of the agent has processed later records, because records may be given back.
        """
        cursor = record.channel.cursor
        own = [each for each in self.gate.cursors if each.owner == cursor.owner]
        is_alone = own == [cursor] and cursor.in_progress == 1 and not cursor.collected
        is_last = held.records == 1 or cursor.position(held.partition) == held.end_offset
        return is_alone and is_last and reader.is_restarted

    def can_wait(self, fault: Fault) -> bool:
        """Return whether a record may be tried again without an abort.

        Nothing was sent or written for it, as for `can_end`, and its agent has got no later record.
        And no other agent has read it: the epoch could not end before all have read equally far.
        """
        suspected, record, _ = fault
        partition = suspected.blamed.partition
        return (
            suspected.blamed.records == 1
            and suspected.stamp is self.gate.stamp
            and record is not None
            and record.is_untouched
            and not is_overtaken(record.channel.cursor, partition, record.offset)
            and all(
                (each.position(partition) or 0) <= record.offset
                for each in self.gate.cursors
                if each is not record.channel.cursor
            )
        )

    def leave_out(self, fault: Fault, held: Blamed) -> None:
        """Give an agent its batch in hand again, without the record of a fault.

        That record ends when the agent comes to it: the epoch may be committed before.
        """
        suspected, record, error = fault
        failure = failure_of(suspected, error)
        self.policy.record_failed(failure)
        self.letters.failed(suspected, error)
        batch, start = cast("RecordEvent", record).batch, cast("RecordEvent", record).index
        at, agents = batch.run.offsets.index(failure.offset, start), frozenset({failure.agent})
        parts = [
            Batch(part_of(batch.run, *each), batch.stamp, readers=0, given_up=given_up)
            for *each, given_up in (
                (start, at, frozenset[str]()),
                (at, at + 1, agents),
                (at + 1, start + held.records, frozenset[str]()),
            )
            if each[0] < each[1]
        ]
        cast("RecordEvent", record).channel.cursor.give_back(parts)

    def go_on(self, record: RecordEvent) -> None:
        """Finish the records that an agent has in hand, and restart the agent for the next ones."""
        self.gate.left_out.add(record)
        record.ack()
        agents = self.context.app.agents
        self.inbox.spawn(agents[record.channel.cursor.owner].replace_actor_of(record))


def narrowed(suspected: Suspected, error: BaseException) -> Suspected:
    """Suspect only the record of a batch that an error names, if it names one."""
    blamed = suspected.blamed
    if (
        isinstance(error, ColumnDecodeError)
        and error.partition == blamed.partition
        and blamed.has(error.offset)
    ):
        return suspected._replace(blamed=Blamed.one(blamed.partition, error.offset))
    return suspected


def failure_of(
    suspected: Suspected, error: BaseException, kind: FailureKind | None = None, reason: str = ""
) -> Failure:
    """Describe a failure for the policy; without ``kind`` the error decides it.

    ``reason`` is the text of the error. Only a worker that stops because of it needs the text.
    """
    agent, _, blamed = suspected
    is_lasting = isinstance(error, _UNREADABLE) or (
        isinstance(error, (RowsRefused, SerializationError)) and error.is_lasting
    )
    return Failure(
        blamed.partition,
        Offset(blamed.offset),
        Offset(blamed.end_offset),
        blamed.records,
        agent,
        kind or (FailureKind.REFUSED if is_lasting else FailureKind.RAISED),
        reason,
        _cause_of(error),
    )


def _cause_of(error: BaseException) -> str:
    """Return the type of an error and the line that raised it; "" if it may pass by itself."""
    if not isinstance(error, _OF_VALUES):
        return ""
    place, trace = "", error.__traceback__
    while trace is not None:
        place = f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"
        trace = trace.tb_next
    return f"{type(error).__qualname__} {place}"
