"""A grant shortens the usual write and send, and admits nothing that the first one would not."""

from __future__ import annotations

import asyncio

import faust
import pytest

import onceflow
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.engine.execution.undo_log import RecordUndoLog
from onceflow.errors import OnceflowError, OutsideRecord, SerializationError, StaleAttempt
from onceflow.ids import AttemptId
from onceflow.kafka.errors import ProducerFull
from onceflow.testing import TopologyDriver


class CountingCodec(faust.Codec):
    calls = 0

    def _dumps(self, value):
        self.calls += 1
        return value.encode()


class Program:
    """An agent whose first record has written and sent, in an earlier commit."""

    def __init__(self):
        self.app = app = onceflow.App("a", broker="onceflow://one:1", topic_partitions=1)
        self.codec = CountingCodec()
        self.out = app.topic("out", key_type=str, value_serializer=self.codec)
        self.table = app.Table("table", default=int)
        self.sender, self.gate = self.out.sender, self.table.gate

        @app.agent(app.topic("in", value_serializer="json"))
        async def run_steps(stream):
            async for event in stream.events():
                (self.outcome,) = await asyncio.gather(self.step(event), return_exceptions=True)

    async def run(self, step):
        self.step = step
        await self.driver.feed("in", 1)
        await self.driver.settle()
        if self.outcome is not None:
            raise self.outcome

    async def write(self, _=None):
        self.table["k"] += 1

    async def send(self, _=None):
        await self.out.send(key="k", value="v")

    @property
    def totals(self):
        return self.table["k"], len(self.driver.outputs("out"))


@pytest.fixture
async def program(tmp_path):
    made = Program()
    async with TopologyDriver(made.app, tmp_path, size_limits="enforce") as made.driver:
        await made.run(made.write)
        await made.run(made.send)
        yield made


async def test_the_only_record_of_a_later_commit_takes_the_short_path(program):
    program.sender.send = program.table._admit_write = None
    for effect in program.write, program.send:

        async def step(event, effect=effect):
            await effect()
            assert event.has_effects is True

        await program.run(step)
    assert program.totals == (2, 2)


async def test_a_grant_does_not_admit_what_the_record_or_the_gate_rules_out(program):
    async def step(event):
        for owner, name, value, error in [
            (event, "live", False, OutsideRecord),
            (event, "live", None, OutsideRecord),
            (program.gate, "attempt_id", AttemptId(9, 9), StaleAttempt),
            (program.gate, "is_committing", True, StaleAttempt),
            (program.gate, "is_read_only", True, StaleAttempt),
        ]:
            for effect in program.write, program.send:
                with pytest.MonkeyPatch.context() as patch, pytest.raises(error):  # noqa: PT012
                    patch.setattr(program.gate, "rejected", None)
                    patch.setattr(owner, name, value)
                    await effect()
        with pytest.raises(WrongThreadError):
            await asyncio.to_thread(program.table.part_for_write)
        assert event.has_no_sends_or_writes

    await program.run(step)
    assert program.totals == (1, 1)


async def test_granted_effects_get_rollback_points(program):
    async def step(event):
        undo = program.gate.undo = RecordUndoLog()
        await program.write()
        await program.send()
        program.gate.undo = None
        undo.roll_back()
        assert event.has_no_sends_or_writes

    await program.run(step)
    assert program.totals == (1, 1)


async def test_a_send_follows_what_has_changed_since_its_grant_and_encodes_once(program):
    sender, out, general = program.sender, program.out, []

    def reject(*_):
        raise ProducerFull("full")

    def send(topic, *_):
        general.append(topic)
        raise OnceflowError("the general path")

    async def step(_):
        sender.existing.add("renamed")
        for change in [
            (sender.timestamps, "inheriting_topics", {"out"}),
            (sender.sort_keys, "topics", {"out"}),
            (sender, "announce", print),
            (sender, "compacted", {"out"}),
            (sender, "existing", set()),
            (sender, "transaction", None),
            (sender.transaction, "produce", reject),
            (sender.size_limits["out"], "safe_bytes", 0),
            (faust.current_event().channel, "output_topics", set()),
            (out, "topics", ["renamed"]),
        ]:
            program.codec.calls = 0
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(sender, "send", send)
                patch.setattr(*change)
                with pytest.raises(OnceflowError, match="the general path"):
                    await out.send(value="v")
            assert program.codec.calls == 1
        with sender.override_delivery_guarantee("?"), pytest.raises(OnceflowError, match="Unknown"):
            await program.send()
        with pytest.raises(SerializationError):
            await out.send(value=1)

    await program.run(step)
    assert general[-1] == "renamed"
    assert program.totals == (1, 1)
