"""The events that wait for the commit protocol, and what others read of its state."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.state_machine import CommitEpochs, EpochState
from onceflow.engine.execution.epoch_inbox import Inbox
from onceflow.engine.execution.gate import Gate
from onceflow.ids import Incarnation, Stamp


def test_a_process_without_the_protocol_has_no_state_to_show():
    inbox = Inbox(Gate(Stamp(0, 0)), print, print)
    assert not inbox.is_running
    with pytest.raises(RuntimeError, match="start the worker first"):
        _ = inbox.machine
    inbox.start(CommitEpochs(Incarnation("own")))
    assert inbox.is_running


def test_events_are_kept_in_order_and_unsettle_the_epoch():
    inbox = Inbox(Gate(Stamp(0, 0)), print, print)
    inbox.settled.set()
    events = [ev.CommitDue(ev.CommitReason.RECORDS), ev.StopRequested()]
    for event in events:
        inbox.post(event)
    assert list(inbox.events) == events
    assert inbox.awake.is_set()
    assert not inbox.settled.is_set()


def test_records_are_processed_while_the_epoch_and_the_gate_are_open():
    gate = Gate(Stamp(0, 0))
    inbox = Inbox(gate, print, print)
    machine = CommitEpochs(Incarnation("own"))
    inbox.start(machine)
    gate.open()
    assert not inbox.is_open
    machine.state = EpochState.OPEN
    assert inbox.is_open
    gate.close(())
    assert not inbox.is_open
