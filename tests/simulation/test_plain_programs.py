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
