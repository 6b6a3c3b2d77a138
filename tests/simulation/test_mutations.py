"""The simulation finds the faults that mutations put into the engine."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest

from simulation.workers.mutations import MUTATIONS, search
from simulation.workers.mutations.source import Edit, Mutation


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_mutation_applies_to_the_current_source(name: str):
    mutation = MUTATIONS[name]
    for module in mutation.modules:
        source = Path(find_spec(module).origin).read_text("utf-8")
        mutated = mutation.apply(module, source)
        assert compile(mutated, module, "exec") != compile(source, module, "exec")


@pytest.mark.parametrize("source", ["b = 1", "a = a"])
def test_an_edit_must_match_exactly_once(source: str):
    with pytest.raises(LookupError, match="Adapt the mutation"):
        Mutation("name", "", Edit("ids", "a", "c")).apply("onceflow.ids", source)


def test_a_module_that_is_already_imported_cannot_be_mutated():
    import onceflow.ids  # noqa: F401, PLC0415

    with pytest.raises(ImportError, match="already imported"):
        Mutation("name", "", Edit("ids", "a", "c")).install()


def test_a_sweep_finds_a_fault_only_with_its_mutation():
    failure, seeds, _ = search("no-scan")
    assert (failure.problems[0][0], seeds) == ("stalled", 1)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", MUTATIONS)
def test_a_sweep_finds_a_mutation_within_its_seeds(name: str):
    assert search(name).failure is not None, MUTATIONS[name].description
