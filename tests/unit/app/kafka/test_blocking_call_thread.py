"""A blocking call never blocks the event loop, and a stuck call is reported."""

from __future__ import annotations

import asyncio
import threading

import pytest

from onceflow.errors import OutcomeUnknown, Unreachable
from onceflow.kafka.blocking_call_thread import (
    BlockingCallThread,
    CallTimedOut,
    call_reporting_errors,
)

WAIT_S = 60.0


@pytest.fixture
def thread():
    made = BlockingCallThread()
    yield made
    made.stop()


async def test_calls_run_in_order_off_the_loop_and_return_what_they_return(thread):
    seen = []

    def call(number):
        seen.append((number, threading.current_thread().name))
        return number * 2

    assert [await thread.run(call, n, timeout_s=WAIT_S) for n in range(3)] == [0, 2, 4]
    assert seen == [(n, "onceflow-transactions") for n in range(3)]


async def test_an_exception_of_a_call_reaches_the_caller(thread):
    def call():
        raise Unreachable("no answer")

    with pytest.raises(Unreachable, match="no answer"):
        await thread.run(call, timeout_s=WAIT_S)
    assert await thread.run(int, timeout_s=WAIT_S) == 0


async def test_a_stuck_call_and_all_later_calls_have_an_unknown_outcome(thread):
    release = threading.Event()
    with pytest.raises(OutcomeUnknown, match=r"timed out: Event.wait \(timeout: 0.1 s\)") as stuck:
        await thread.run(release.wait, timeout_s=0.1)
    assert stuck.value.exit_code == 3
    with pytest.raises(OutcomeUnknown, match=r"Event\.wait"):
        await thread.run(int, timeout_s=WAIT_S)
    release.set()


async def test_calls_behind_a_stuck_one_are_withdrawn_and_the_thread_ends_with_it(thread):
    release, begun = threading.Event(), []
    stuck = asyncio.ensure_future(thread.run(release.wait, timeout_s=0.1))
    behind = asyncio.ensure_future(thread.run(begun.append, 1, timeout_s=WAIT_S))
    _, error = await asyncio.gather(stuck, behind, return_exceptions=True)
    assert isinstance(error, CallTimedOut)
    assert not error.has_begun
    release.set()
    await asyncio.to_thread(thread._thread.join)
    assert (thread.is_stuck, thread.is_alive, begun) == (True, False, [])


async def test_a_cancelled_call_is_not_started(thread):
    release, begun = threading.Event(), []
    first = asyncio.ensure_future(thread.run(release.wait, timeout_s=WAIT_S))
    unwanted = asyncio.ensure_future(thread.run(begun.append, 1, timeout_s=WAIT_S))
    await asyncio.sleep(0)
    unwanted.cancel()
    with pytest.raises(asyncio.CancelledError):
        await unwanted
    release.set()
    assert await first
    await thread.run(begun.append, 2, timeout_s=WAIT_S)
    assert begun == [2]


def test_a_callback_error_on_the_loop_is_reported_and_not_only_logged():
    failures, taken = [], []

    def refuse(_):
        raise Unreachable("no room")

    call_reporting_errors(taken.append, 1, failures.append)
    call_reporting_errors(refuse, 2, failures.append)
    assert taken == [1]
    assert [str(error) for error in failures] == ["no room"]
