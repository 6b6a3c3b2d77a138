from __future__ import annotations

import pytest

from onceflow.decisions.event_time.firing_order import Agenda, DueEntries, Turn
from onceflow.errors import InvariantViolation


def entries(due, clock_ms=100, alarms=None):
    """Entries by key with their due times, with alarms that ring in time or earlier."""
    alarms = alarms or dict(due)
    rung = sorted((at_ms, key) for key, at_ms in alarms.items())
    return DueEntries(iter(rung), due.get, clock_ms)


def drained(agenda, due):
    found = []
    while (turn := agenda.next_turn()) is not None:
        key = agenda.take(turn)
        found.append((agenda.now.due_ms, key))
        del due[key]
    return found


def test_entries_come_in_the_order_of_their_due_times_whenever_their_alarms_rang():
    due = {"a": 90, "b": 20, "c": 60, "d": 101}
    found = entries(due, alarms={"a": 1, "b": 10, "c": 60, "d": 5})
    assert drained(Agenda([found]), due) == [(20, "b"), (60, "c"), (90, "a")]
    assert found.known_ms == 100


def test_what_was_told_before_may_take_an_entry_away_or_put_it_off():
    due = {"a": 10, "b": 20, "c": 30, "d": 40}
    found = entries(due, alarms=dict.fromkeys(due, 1))
    agenda = Agenda([found])
    assert agenda.take(agenda.next_turn()) == "a"
    del due["a"], due["b"]
    due["c"] = 45
    assert drained(agenda, due) == [(40, "d"), (45, "c")]


def test_tables_are_told_in_the_order_of_time_and_then_of_their_declaration():
    first, second = {"a": 10, "b": 30}, {"c": 10, "d": 20}
    agenda = Agenda([entries(first), entries(second)])
    told = []
    while (turn := agenda.next_turn()) is not None:
        key = agenda.take(turn)
        told.append(key)
        (first if key in first else second).pop(key)
        assert agenda.clocks_ms()[agenda.now.rank] == agenda.now.due_ms
        if key == "a":
            assert agenda.clocks_ms()[1] == 9, "what is due at this moment in a later table is open"
    assert told == ["a", "c", "d", "b"]


def test_an_alarm_that_rings_late_breaks_inv_alarm_1():
    with pytest.raises(InvariantViolation, match="INV-ALARM-1"):
        Agenda([entries({"a": 10}, alarms={"a": 11})]).next_turn()


def test_an_entry_made_for_a_past_moment_breaks_inv_due_1():
    due = {"a": 50}
    found = entries(due)
    agenda = Agenda([found])
    agenda.take(agenda.next_turn())
    del due["a"]
    due["b"] = 40
    found.look_again("b")
    turn = agenda.next_turn()
    assert turn == Turn(40, 0)
    with pytest.raises(InvariantViolation, match="INV-DUE-1"):
        agenda.take(turn)
