"""Which outcomes of at-least-once sends let a commit go ahead."""

import asyncio

import pytest

from onceflow.engine.output.unacknowledged_sends import UnacknowledgedSends
from onceflow.errors import ConfigError, SerializationError, TransactionAborted, Unreachable
from onceflow.kafka.errors import CorruptedInTransit


@pytest.fixture
def sends():
    return UnacknowledgedSends()


def add(sends):
    sent = asyncio.get_running_loop().create_future()
    sends.add("copies", sent)
    return sent


async def test_a_commit_does_not_wait_for_sends_that_were_made_after_it_began(sends):
    first = add(sends)
    waiting = asyncio.create_task(sends.wait(60))
    await asyncio.sleep(0)
    add(sends)
    first.set_result(None)
    await waiting
    with pytest.raises(Unreachable, match="not acknowledged"):
        await sends.wait(0)


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (SerializationError, SerializationError),
        (ConfigError, ConfigError),
        (CorruptedInTransit, Unreachable),
        (TransactionAborted, Unreachable),
        (Unreachable, Unreachable),
    ],
)
async def test_an_error_prevents_the_commit_unless_the_program_has_seen_it(sends, error, raised):
    seen = add(sends)
    seen.set_exception(error("the cause"))
    with pytest.raises(error):
        await seen
    await sends.wait(60)
    add(sends).set_exception(error("the cause"))
    with pytest.raises(raised, match=r"copies.*the cause"):
        await sends.wait(60)
