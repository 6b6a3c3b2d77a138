"""``onceflow replay`` emits what the workers emitted in its period, and the audit agrees."""

import pytest

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses


@pytest.mark.parametrize(
    "seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.long)], ids=["main", "others"]
)
def test_a_replay_equals_what_happened(seeds):
    results = run_in_subprocesses("simulation.point_in_time_replays:run_seed", [*seeds])
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)


def test_a_replay_of_one_key_starts_from_the_state_of_that_time():
    [(_, result)] = run_in_subprocesses("simulation.point_in_time_replays:run_one_key", [0])
    assert not isinstance(result, CrashedRunResult), result.message


def test_a_replay_has_the_topics_that_joined_a_pattern():
    results = run_in_subprocesses("simulation.pattern_replays:run_seed", [0])
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
