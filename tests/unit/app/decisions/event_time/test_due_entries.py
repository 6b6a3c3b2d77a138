from __future__ import annotations

import pytest

from onceflow.decisions.event_time.timer_firing_order import (
    DueWindowOrTimerQueue,
    FiringOrderKey,
    FiringQueue,
)
from onceflow.errors import InvariantViolation


def entries(due, clock_ms=100, alarms=None):
    """Entries by key with their due times, with alarms that ring in time or earlier."""
    alarms = alarms or dict(due)
    rung = sorted((at_ms, key) for key, at_ms in alarms.items())
    return DueWindowOrTimerQueue(iter(rung), due.get, clock_ms)


def drained(agenda, due):
    found = []
    while (turn := agenda.peek_next()) is not None:
        key = agenda.pop(turn)
        found.append((agenda.now.due_ms, key))
        del due[key]
    return found


def test_entries_come_in_due_time_order_whenever_their_index_entries_were_due():
    due = {"a": 90, "b": 20, "c": 60, "d": 101}
    found = entries(due, alarms={"a": 1, "b": 10, "c": 60, "d": 5})
    assert drained(FiringQueue([found]), due) == [(20, "b"), (60, "c"), (90, "a")]
    assert found.complete_until_ms == 100


def test_an_earlier_callback_may_delete_or_postpone_an_entry():
    due = {"a": 10, "b": 20, "c": 30, "d": 40}
    found = entries(due, alarms=dict.fromkeys(due, 1))
    agenda = FiringQueue([found])
    assert agenda.pop(agenda.peek_next()) == "a"
    del due["a"], due["b"]
    due["c"] = 45
    assert drained(agenda, due) == [(40, "d"), (45, "c")]


def test_tables_fire_in_time_order_and_then_in_declaration_order():
    first, second = {"a": 10, "b": 30}, {"c": 10, "d": 20}
    agenda = FiringQueue([entries(first), entries(second)])
    told = []
    while (turn := agenda.peek_next()) is not None:
        key = agenda.pop(turn)
        told.append(key)
        (first if key in first else second).pop(key)
        assert agenda.get_watermarks_during_callback_ms()[agenda.now.rank] == agenda.now.due_ms
        if key == "a":
            assert agenda.get_watermarks_during_callback_ms()[1] == 9, (
                "what is due at this moment in a later table is open"
            )
    assert told == ["a", "c", "d", "b"]


def test_a_late_timer_index_entry_breaks_inv_alarm_1():
    with pytest.raises(InvariantViolation, match="INV-ALARM-1"):
        FiringQueue([entries({"a": 10}, alarms={"a": 11})]).peek_next()


def test_an_entry_created_with_a_past_due_time_breaks_inv_due_1():
    due = {"a": 50}
    found = entries(due)
    agenda = FiringQueue([found])
    agenda.pop(agenda.peek_next())
    del due["a"]
    due["b"] = 40
    found.requeue("b")
    turn = agenda.peek_next()
    assert turn == FiringOrderKey(40, 0)
    with pytest.raises(InvariantViolation, match="INV-DUE-1"):
        agenda.pop(turn)
