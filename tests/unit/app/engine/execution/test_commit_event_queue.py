"""The commit protocol's event queue, and the protocol state that other components read."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.engine.execution.commit_event_queue import CommitEventInbox
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.ids import AttemptId, Incarnation


def test_a_process_without_the_protocol_has_no_state_to_show():
    inbox = CommitEventInbox(RecordDeliveryGate(AttemptId(0, 0)), print, print)
    assert not inbox.is_running
    with pytest.raises(RuntimeError, match="start the worker first"):
        _ = inbox.machine
    inbox.start(CommitStateMachine(Incarnation("own")))
    assert inbox.is_running


def test_posted_events_are_queued_in_order_and_wake_the_commit_loop():
    inbox = CommitEventInbox(RecordDeliveryGate(AttemptId(0, 0)), print, print)
    inbox.settled.set()
    events = [ev.CommitDue(ev.CommitReason.RECORDS), ev.StopRequested()]
    for event in events:
        inbox.post(event)
    assert list(inbox.events) == events
    assert inbox.awake.is_set()
    assert not inbox.settled.is_set()


def test_records_are_processed_while_the_epoch_and_the_gate_are_open():
    gate = RecordDeliveryGate(AttemptId(0, 0))
    inbox = CommitEventInbox(gate, print, print)
    machine = CommitStateMachine(Incarnation("own"))
    inbox.start(machine)
    gate.open()
    assert not inbox.is_open
    machine.state = EpochState.OPEN
    assert inbox.is_open
    gate.close(())
    assert not inbox.is_open
