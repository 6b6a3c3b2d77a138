"""Runs the scenarios that follow the advice of errors with exit code 4."""

from __future__ import annotations

import traceback

import pytest

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice import (  # noqa: F401
    harms,
    imports,
    keys,
    losses,
    markers,
    offsets,
    plans,
    refusals,
    repeats,
    rescales,
    restores,
    targets,
    topics,
    traps,
    upgrades,
)
from simulation.advice.shop import SCENARIOS, Shop


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    scenario, phrases = SCENARIOS[name]

    def run():
        scenario(shop := Shop(simulation, patch))
        for phrase in phrases:
            assert any(phrase in each for each in shop.errors), (phrase, shop.errors)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(run)
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
