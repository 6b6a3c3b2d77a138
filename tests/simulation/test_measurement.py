"""The tools that shrink capacities, measure a sweep and generate mutants."""

import ast
from importlib.util import find_spec
from pathlib import Path

from simulation.workers import coverage, probes
from simulation.workers.capacities import CAPACITIES
from simulation.workers.features import AIMED_PATHS, FEATURES, feature_seeds, planned_features
from simulation.workers.mutations.generated import list_mutants
from simulation.workers.plan import draw_plan
from simulation.workers.sweep import Outcome

SOURCE = '''\
LIMIT = 3
def cut(items):
    """Löscht."""
    if len(items) > LIMIT:
        items.pop()
    return items
'''


def test_every_capacity_is_read_when_its_code_runs():
    for path in CAPACITIES:
        module, _, name = path.rpartition(".")
        tree = ast.parse(Path(find_spec(f"onceflow.{module}").origin).read_bytes())
        kinds = ast.FunctionDef, ast.AsyncFunctionDef
        bodies = (each for node in ast.walk(tree) if isinstance(node, kinds) for each in node.body)
        assert any(getattr(n, "id", "") == name for each in bodies for n in ast.walk(each)), path


def test_every_feature_has_its_own_seeds():
    for feature in FEATURES:
        assert feature in planned_features(draw_plan(next(feature_seeds(feature, 0))))


def test_a_sweep_of_a_feature_fails_for_a_fault_that_it_never_met():
    reached, seeds = coverage.Coverage(), feature_seeds("table_join", 0)
    for _ in range(coverage.SEEDS_PER_FEATURE):
        reached.add(Outcome(next(seeds), [], paths=dict.fromkeys(AIMED_PATHS[1:], 1)))
    assert reached.gaps() == [f"table_join with {AIMED_PATHS[0]}"]


def test_probes_record_the_statements_and_branches_that_ran(monkeypatch):
    monkeypatch.setattr(probes, "HITS", {})
    namespace = {}
    exec(compile(probes.instrument("m", SOURCE, namespace), "m", "exec"), namespace)
    assert namespace["cut"]([1]) == [1]
    found = [divmod(each, len(probes.KINDS)) for each in probes.pop_hits()["m"]]
    assert found == [(4, probes.STATEMENT), (4, probes.NOT_TAKEN), (6, probes.STATEMENT)]
    assert probes.pop_hits() == {"m": []}


def test_each_mutant_changes_one_place_in_a_function():
    assert {each.line: each.apply(SOURCE) for each in list_mutants("m", SOURCE)} == {
        4: SOURCE.replace("len(items) > LIMIT", "(len(items) >= LIMIT)"),
        5: SOURCE.replace("items.pop()", "pass"),
    }
