"""The topics of a pattern come and go, under running workers and under commands."""

from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses
from simulation import pattern_dead_letters, suffixed_copies
from simulation.topic_patterns import SCENARIOS


def test_each_record_of_a_pattern_is_processed_once():
    cases = [(name, 0) for name in SCENARIOS]
    cases += [("an_audit_skips_only_the_original", seed) for seed in (1, 2)]
    results = run_in_subprocesses(f"{pattern_dead_letters.__name__}:run_scenario", cases)
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)


def test_copies_give_the_results_of_their_original():
    target, names = "simulation.suffixed_copies:run_scenario", [*suffixed_copies.SCENARIOS]
    results = run_in_subprocesses(target, names)
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
