"""Races at the end of an epoch: sends between epochs, rejected claims, full queues."""

from __future__ import annotations

import asyncio
import gc
from types import SimpleNamespace

import pytest

from harness.driver.table_driver import TableDriver, make_app
from harness.kafka.fake_clients import BlockedPollThread, ScriptedProducer
from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.decisions.error_policy import FailureOptions, FailurePolicy
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.changelog_flush import PartitionRowChanges, produce_epoch_changelogs
from onceflow.errors import OutsideRecord, TransactionAborted
from onceflow.ids import Incarnation, Offset, Partition
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.testing.memory_clients import MemoryLog

P0, P1 = Partition("in", 0), Partition("in", 1)


def produced(transaction):
    return [(record.topic, record.value) for record in transaction.records]


def worker():
    runtime = get_runtime(make_app())
    runtime.create_epoch_driver()
    runtime.sender.in_worker = True
    runtime.sender.existing.add("out")
    return runtime


async def test_a_send_from_outside_does_not_join_a_transaction_that_may_become_a_claim():
    """An epoch without effects passes its transaction on, and a claim neither resolves nor repeats
    sends.
    """
    runtime = worker()
    transaction = ScriptedProducer()
    runtime.sender.attach_transaction(transaction)
    runtime.epochs._report_in_flight_records_done()
    sent = runtime.sender.send("out", None, b"tick")
    assert produced(transaction) == []
    runtime.sender.attach_transaction(transaction)
    assert produced(transaction) == [("out", b"tick")]
    runtime.sender.on_commit()
    await sent


async def test_a_broken_transaction_ends_and_its_send_is_repeated_in_the_next():
    runtime = worker()
    broken = ScriptedProducer(produce_errors=[TransactionAborted("it must be aborted")])
    runtime.sender.attach_transaction(broken)
    sent = runtime.sender.send("out", None, b"tick")
    assert runtime.sender.has_effects, "the epoch has to end, although nothing is in it"
    runtime.sender.on_abort()
    transaction = ScriptedProducer()
    runtime.sender.attach_transaction(transaction)
    runtime.sender.on_commit()
    await sent
    assert produced(transaction) == [("out", b"tick")]


async def test_a_queue_that_is_full_at_the_last_changelog_record_is_waited_for():
    rows = PartitionRowChanges()
    rows.store_keys = rows.changelog_keys = [b"a", b"b"]
    rows.values = [b"1", b"2"]
    source = SimpleNamespace(name="t", changelog_topic_name="log", seal=lambda: {0: rows})
    log = MemoryLog()
    log.create("log", 1, {})
    log.set_start_offsets({Partition("log", 0): 40})
    transaction = ScriptedProducer(log, produce_errors=[ProducerFull("full")] * 2)
    sealed = await produce_epoch_changelogs([source], transaction)
    assert produced(transaction) == [("log", b"1"), ("log", b"2")]
    transaction.commit_transaction(0)
    assert sealed.positions == {("t", 0): 42}


async def test_group_metadata_lives_as_long_as_a_transaction_may_carry_it():
    """With KIP-848 several assignments may come while one epoch drains."""
    runtime = worker()
    runtime.membership.hooks = SimpleNamespace(assigned=lambda _: None)
    membership, machine = runtime.membership, runtime.inbox.machine

    def assign(number):
        nothing = frozenset()
        membership.on_assigned(
            PartitionAssignment(number, nothing, nothing, f"metadata {number}", "m")
        )

    machine._membership = 1
    for number in (1, 2, 3, 4):
        assign(number)
    assert membership.group_metadata[machine.membership] == "metadata 1"
    machine._membership = 4
    assign(5)
    assert sorted(membership.group_metadata) == [4, 5]


def opened(machine):
    """Claim a partition and open the gate."""
    machine.handle(ev.PartitionsAssigned(frozenset({P0}), 1))
    machine.handle(
        ev.TakeoverCompleted(
            machine.attempt_id.assignment, {P0: ev.PartitionStartPosition(Offset(0))}
        )
    )
    machine.handle(
        ev.TransactionEnded(
            machine.commit_epoch, ev.CommitOutcome.COMMITTED, is_producer_unusable=False
        )
    )
    assert machine.state is EpochState.OPEN


def test_a_begun_transaction_ends_when_all_partitions_are_lost_during_a_takeover():
    """Sends without a record begin their own transaction while no partition is assigned."""
    machine = CommitStateMachine(Incarnation("own"))
    opened(machine)
    machine.handle(ev.PartitionsAssigned(frozenset({P1}), 2))
    machine.handle(ev.RecordsDrained(machine.commit_epoch, {P0: Offset(0)}, has_effects=False))
    assert machine.state is EpochState.TAKING_OVER
    effects = machine.handle(ev.PartitionsLost(frozenset({P0, P1})))
    assert fx.AbortTransaction(machine.commit_epoch) in effects
    effects = machine.handle(ev.AbortCompleted(machine.commit_epoch, is_producer_unusable=False))
    assert machine.state is EpochState.UNASSIGNED
    assert any(isinstance(effect, fx.DropLostPartitions) for effect in effects)


def test_partitions_with_a_failed_claim_do_not_block_commits_of_others():
    policy = FailurePolicy({}, FailureOptions())
    start = ev.PartitionStartPosition(Offset(5), attempts=3)
    policy.on_partitions_taken_over({P0: start, P1: start})
    policy.on_commit({P0: Offset(9)}, {P0: 0})
    policy.on_partitions_taken_over({P1: start})
    policy.plan_isolation({P0: Offset(9)}, {P0: Offset(9)})
    policy.on_commit({P0: Offset(4_000)}, {P0: 0})


def test_partitions_lost_before_their_revoke_was_handled_may_be_assigned_again():
    """The poll thread does not wait forever for a busy event loop, and the group then reassigns the
    partitions.
    """
    machine = CommitStateMachine(Incarnation("own"))
    opened(machine)
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    machine.handle(ev.RecordsDrained(machine.commit_epoch, {P0: Offset(3)}, has_effects=True))
    machine.handle(ev.EpochOutputsProduced(machine.commit_epoch))
    machine.handle(ev.RevokeRequested(frozenset({P0})))
    machine.handle(ev.PartitionsLost(frozenset({P0})))
    machine.handle(ev.PartitionsAssigned(frozenset({P0}), 2))
    machine.handle(ev.RevokeRequested(frozenset()))
    machine.handle(
        ev.TransactionEnded(
            machine.commit_epoch, ev.CommitOutcome.COMMITTED, is_producer_unusable=False
        )
    )
    effects = machine.handle(ev.EpochWrittenToStores(machine.commit_epoch))
    begun = [effect for effect in effects if isinstance(effect, fx.BeginPartitionTakeover)]
    assert [effect.partitions for effect in begun] == [frozenset({P0})]


async def test_a_rewind_does_not_wait_for_a_poll_thread_that_waits_for_a_revoke():
    runtime = worker()
    poll = runtime.intake.poll = BlockedPollThread(runtime)
    machine = runtime.inbox.machine
    machine.handle = lambda _event: [fx.RewindConsumer({P0: Offset(7)})]
    await runtime.epochs._handle_event(ev.StopRequested())
    assert poll.seeks == [{P0: Offset(7)}]
    poll.unblocked.set()
    await asyncio.sleep(0)


async def test_a_task_that_outlives_its_record_sends_nothing():
    """Whether the record's object is still in memory must not affect the outcome of the send."""
    runtime = worker()
    runtime.sender.attach_transaction(ScriptedProducer())
    finished = asyncio.Event()

    async def late():
        await finished.wait()
        return runtime.sender.send("out", None, b"late")

    with TableDriver(runtime.app, None).record():
        task = asyncio.ensure_future(late())
        await asyncio.sleep(0)
    gc.collect()
    finished.set()
    with pytest.raises(OutsideRecord, match="had finished processing"):
        await task
    assert not runtime.sender.has_effects
