"""The suite notices each kind of fault, and its list of known ones is strict."""

from collections import Counter

import pytest

from acceptance import known_faults
from acceptance.cells import CELLS
from acceptance.model import DATABASE, Downtime, Expected, Observations, Result
from acceptance.verdict import find_symptoms, schedule


@pytest.mark.parametrize(
    ("output", "arrivals", "kinds"),
    [
        ("out", [("a", 115), ("b", 125)], []),
        ("out", [("a", 115.1), ("b", 125)], ["late"]),
        ("out", [("b", 110)], ["missing"]),
        ("out", [("a", 100), ("a", 100), ("b", 110)], ["wrong"]),
        ("out", [("a", 100), ("c", 110)], ["missing", "wrong"]),
        (DATABASE, [("a", 100), ("b", 110)], []),
        (DATABASE, [("b", 115)], []),
        (DATABASE, [("b", 116)], ["late"]),
        (DATABASE, [("a", 100)], ["missing"]),
        (DATABASE, [("b", 110), ("a", 111)], ["stale"]),
        (DATABASE, [("b", 110), ("c", 111)], ["wrong"]),
    ],
)
def test_each_result_must_come_once_and_within_15_seconds(output, arrivals, kinds):
    expected = [Expected(output, "key", "a", 100), Expected(output, "key", "b", 110)]
    seen = Observations([Result(output, "key", *each) for each in arrivals])
    assert [*find_symptoms(expected, seen, ())] == [f"{kind} {output}" for kind in kinds]


def test_dead_letters_repeated_calls_false_warnings_and_exits_are_symptoms():
    seen = Observations(
        [], ["error"], Counter([1, 2, 2]), {"true": "", "false": "text"}, ["code 1"]
    )
    assert find_symptoms([], seen, {"true"}) == {
        "dead letter": ["error"],
        "repeated call": ["2: 2 calls"],
        "warning false": ["text"],
        "worker exit": ["code 1"],
    }


@pytest.mark.parametrize(
    ("is_partial", "due"), [(False, [80, 200, 200, 203, 206]), (True, [80, 90, 200, 203, 206])]
)
def test_downtime_postpones_only_the_results_that_it_affects(is_partial, due):
    call = Expected("out", "key", 0, 150, needs_call=True)
    plain = [Expected(to, "key", 0, at) for to, at in [("out", 80), ("out", 90), (DATABASE, 150)]]
    scheduled = schedule([*plain, call, call], [Downtime(100, 200, is_partial)], call_s=3)
    assert [each.due_s for each in scheduled] == due


@pytest.mark.parametrize(
    ("cell", "symptoms", "surprises"),
    [
        ("listed", ["first"], 0),
        ("listed", ["first", "second"], 0),
        ("listed", [], 1),
        ("listed", ["second"], 1),
        ("listed", ["first", "new"], 1),
        ("other", ["first"], 1),
    ],
)
def test_a_known_fault_must_show_and_hides_no_other(cell, symptoms, surprises, monkeypatch):
    fault = known_faults.Fault("reason", {"listed": ("first", "second")})
    monkeypatch.setattr(known_faults, "KNOWN_FAULTS", [fault])
    assert len(known_faults.find_surprises(cell, symptoms)) == surprises


def test_known_faults_name_existing_cells():
    assert {cell for fault in known_faults.KNOWN_FAULTS for cell in fault.cells} <= {*CELLS}
