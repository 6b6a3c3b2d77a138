"""Replicas are kept where the range assignor will put the tasks."""

from __future__ import annotations

from collections import Counter

import pytest

from onceflow.decisions.standby_placement import StandbyHint, StandbyPlacement
from onceflow.ids import TaskId

TASKS = frozenset(TaskId(12, number) for number in range(12))


def place(members, **hints: StandbyHint) -> StandbyPlacement:
    return StandbyPlacement({12}, frozenset(members), hints, {each: each[0] for each in members})


def test_the_first_members_get_the_remainder():
    shares = [place("abcde").predict_tasks(name, "abcde") for name in "abcde"]
    numbers = [sorted(task.number for task in each) for each in shares]
    assert numbers == [[0, 1, 2], [3, 4, 5], [6, 7], [8, 9], [10, 11]]


@pytest.mark.parametrize("members", ["ab", "abc", "abcdefg", ["a1", "a2", "a3"]])
def test_each_task_has_two_copies(members):
    kept = Counter(task for name in members for task in place(members).find_tasks_to_keep(name))
    assert kept == dict.fromkeys(TASKS, 2)


def test_the_loss_of_one_worker_of_a_domain_is_covered():
    members = {"a1", "a2", "b1", "b2", "c1", "c2"}
    for name in members:
        kept = place(members).find_tasks_to_keep(name)
        assert all(place(members).predict_tasks(name, members - {lost}) <= kept for lost in members)


def test_a_replica_in_the_same_domain_protects_nothing():
    members, warm = ["a1", "a2", "b1"], StandbyHint("", warm=TASKS)
    assert place(members, a2=warm).find_unprotected_tasks("a1", TASKS) == TASKS
    assert not place(members, b1=warm).find_unprotected_tasks("a1", TASKS)


@pytest.mark.parametrize(
    ("state", "cold"), [({}, 12), ({"warm": TASKS}, 0), ({"failed": TASKS}, 0)]
)
def test_a_joiner_waits_only_for_stores_that_can_become_warm(state, cold):
    assert place("a", b=StandbyHint("b", is_joining=True, **state)).count_cold_stores() == cold
