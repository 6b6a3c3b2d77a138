"""Client commands are numbered in order, resent from the first unanswered one, and fail visibly."""

from __future__ import annotations

import asyncio

import pytest

from onceflow_consensus.client.pending_commands import PendingCommands, WaitingCommand
from onceflow_consensus.errors import GroupUnreachable, RequestRefused, SessionLost
from onceflow_consensus.limits import MAX_UNANSWERED_COMMANDS
from onceflow_consensus.sessions import CommandStatus
from onceflow_consensus.transport.codec import SubmitRequest


def outcome(status, response=b""):
    return bytes([status]) + response


@pytest.fixture
async def commands():
    commands = PendingCommands()
    commands.session = 7
    return commands


def add(commands, *payloads, deadline_s=100.0):
    loop = asyncio.get_running_loop()
    futures = [loop.create_future() for _ in payloads]
    for payload, future in zip(payloads, futures, strict=True):
        commands.add(WaitingCommand(payload, future, deadline_s))
    return futures


async def test_commands_are_sent_once_and_in_order(commands):
    add(commands, b"a", b"b")
    assert commands.take_next_request(1) == SubmitRequest(1, 7, 1, 1, [b"a", b"b"])
    assert commands.take_next_request(2) is None
    add(commands, b"c")
    assert commands.take_next_request(3) == SubmitRequest(3, 7, 1, 3, [b"c"])


async def test_responses_are_delivered_and_advance_the_first_unanswered_number(commands):
    first, second = add(commands, b"a", b"b")
    commands.take_next_request(1)
    assert commands.resolve_outcomes(1, [outcome(CommandStatus.OK, b"A")])
    assert await first == b"A"
    assert not second.done()
    assert commands.first_unanswered == 2


async def test_everything_unanswered_is_sent_again_from_the_first(commands):
    add(commands, b"a", b"b", b"c")
    commands.take_next_request(1)
    commands.resolve_outcomes(1, [outcome(CommandStatus.OK)])
    commands.mark_all_unsent()
    assert commands.take_next_request(2) == SubmitRequest(2, 7, 2, 2, [b"b", b"c"])


@pytest.mark.parametrize("status", [CommandStatus.SEQUENCE_GAP, CommandStatus.TOO_MANY_UNANSWERED])
async def test_a_command_that_was_not_accepted_is_resent(commands, status):
    (future,) = add(commands, b"a")
    commands.take_next_request(1)
    assert not commands.resolve_outcomes(1, [outcome(status)])
    assert not future.done()
    commands.mark_all_unsent()
    assert commands.take_next_request(2) == SubmitRequest(2, 7, 1, 1, [b"a"])


@pytest.mark.parametrize("status", [CommandStatus.SESSION_EXPIRED, CommandStatus.SESSION_UNKNOWN])
async def test_a_lost_session_fails_all_commands_and_restarts_numbering(commands, status):
    futures = add(commands, b"a", b"b")
    commands.take_next_request(1)
    with pytest.raises(SessionLost):
        commands.resolve_outcomes(1, [outcome(status)])
    for future in futures:
        with pytest.raises(SessionLost, match="check the state"):
            await future
    assert commands.session == 0
    commands.session = 8
    add(commands, b"c")
    assert commands.take_next_request(2) == SubmitRequest(2, 8, 1, 1, [b"c"])


async def test_an_invalid_command_is_rejected_alone(commands):
    first, second = add(commands, b"a", b"b")
    commands.take_next_request(1)
    assert commands.resolve_outcomes(
        1, [outcome(CommandStatus.BAD_REQUEST), outcome(CommandStatus.OK, b"B")]
    )
    with pytest.raises(RequestRefused):
        await first
    assert await second == b"B"


async def test_a_cancelled_command_keeps_its_sequence_number(commands):
    late, other = [
        *add(commands, b"a", deadline_s=1.0),
        *add(commands, b"b", deadline_s=9.0),
    ]
    commands.fail_timed_out_commands(2.0)
    with pytest.raises(GroupUnreachable, match="may still take effect"):
        await late
    assert not other.done()
    assert commands.take_next_request(1) == SubmitRequest(1, 7, 1, 1, [b"a", b"b"])
    assert commands.resolve_outcomes(
        1, [outcome(CommandStatus.OK), outcome(CommandStatus.OK, b"B")]
    )
    assert await other == b"B"
    assert commands.is_idle


async def test_commands_beyond_the_window_wait_for_answers(commands):
    count = MAX_UNANSWERED_COMMANDS
    futures = add(commands, *[b"%d" % number for number in range(count)])
    sent = commands.take_next_request(1)
    window = len(sent.commands)
    assert window < count
    assert not commands.has_unsent
    commands.resolve_outcomes(1, [outcome(CommandStatus.OK, b"r")] * window)
    assert commands.has_unsent
    assert commands.take_next_request(2).first_sequence == window + 1
    assert futures[window - 1].done()
    assert not futures[window].done()
