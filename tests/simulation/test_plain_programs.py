"""A plain program gives the results of its run on dictionaries, or is refused in time."""

import pytest

from simulation.plain.sweep import run_plain


@pytest.mark.parametrize(
    "seeds",
    [
        range(12),
        *(pytest.param(range(n, n + 100), marks=pytest.mark.long) for n in range(12, 1000, 100)),
    ],
    ids=str,
)
def test_generated_programs_are_right_or_refused(seeds):
    outcomes = [*run_plain({"seed": each} for each in seeds)]
    assert len(outcomes) == len(seeds)
    assert not {each.seed: each.problems[0] for each in outcomes if each.problems}


PUNCTUAL = {
    "expires= waits for a new topic": (9600189, "new_topic hopping_windows expires disorder"),
    "so does an aggregate": (
        9900251,
        (
            "dormant_topic new_topic tumbling_windows hopping_windows expires aggregates "
            "running_totals disorder pause"
        ),
    ),
    "a future timestamp sets no clock after a takeover": (
        9650661,
        (
            "topic_list calendar_windows sliding_windows expires running_totals disorder pause "
            "far_future"
        ),
    ),
    "an aggregate with expires= gets its input in order": (
        9800123,
        (
            "empty_topic hopping_windows expires aggregates time_field regrouped relayed disorder "
            "stragglers"
        ),
    ),
    "the first records of a source do not overtake their repartition": (
        9800158,
        (
            "session_windows running_totals caught_closed_window time_field regrouped disorder "
            "far_future"
        ),
    ),
    "an old record at the end of a backlog sets no delay": (
        9951362,
        "session_windows running_totals regrouped disorder stragglers",
    ),
    "sort keys of a pattern's topic keep rising after a crash": (
        10100374,
        "topic_list new_topic session_windows caught_closed_window regrouped stragglers pause",
    ),
    "and after a restart": (
        10100448,
        (
            "topic_pattern tumbling_windows time_field local_time_without_zone regrouped "
            "duplicates disorder stragglers"
        ),
    ),
    "a roll-up does not wait for the lag of its sender again": (
        9800039,
        "new_topic tumbling_windows hopping_windows chained_windows running_totals time_field",
    ),
    "first results neither end the pause of the input, nor set a delay": (
        10700338,
        (
            "dormant_topic new_topic hopping_windows chained_windows running_totals time_field "
            "relayed duplicates disorder"
        ),
    ),
}
"""For each rule, a seed that breaks without it, and the features that it drew."""


def test_punctual_records_are_counted_and_their_results_arrive():
    outcomes = run_plain(
        {"seed": seed, "changes": {"features": features.split()}}
        for seed, features in PUNCTUAL.values()
    )
    problems = {rule: each.problems for rule, each in zip(PUNCTUAL, outcomes, strict=True)}
    assert problems == {rule: [] for rule in PUNCTUAL}


def test_a_key_index_follows_a_pattern_with_another_partition_count():
    features = (
        "new_topic hopping_windows windowed_sets expires aggregates running_totals time_field "
        "local_time_without_zone far_future"
    )
    changes = {"features": features.split(), "partitions": 2, "arrival": "first start"}
    [outcome] = run_plain([{"seed": 15300575, "changes": changes}])
    assert not outcome.problems


@pytest.mark.parametrize(
    ("seed", "steps", "conditions"),
    [
        (15300093, "changed_after_assignment numeric_keys", {"partitions": 2, "arrival": "live"}),
        (15320076, "counter changed_after_assignment", {"partitions": 3}),
    ],
    ids=["refused at once", "refused later"],
)
def test_another_worker_commits_without_the_record_of_a_refused_partition(seed, steps, conditions):
    features = [*steps.split(), "two_agents", "other_partitioner"]
    changes = {"features": features, "workers": 2, **conditions}
    [outcome] = run_plain([{"seed": seed, "changes": changes}])
    assert not outcome.problems
    assert {"exception.refused write", "refused.partitioners differ"} <= outcome.paths.keys()
