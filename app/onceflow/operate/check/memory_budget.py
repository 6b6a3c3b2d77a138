"""Checks the memory budget. A worker runs with any budget, so nothing fails."""

from __future__ import annotations

from contextlib import suppress

from onceflow.engine.clients.memory_warnings import (
    find_budget_shortfall,
    find_shrunk_fetches,
    find_unknown_limit,
)
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.errors import OnceflowError
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.settings import Settings


def needs_full_fetches(runtime: EngineComponents | None) -> bool:
    """Return whether an application that has not started is known to need full fetches."""
    with suppress(OnceflowError):  # `check_program` reports invalid declarations.
        return runtime is not None and runtime.graph.depends_on_arrival_order(inspects_code=True)
    return False


def check_memory_budget(
    settings: Settings, runtime: EngineComponents | None, brokers: int
) -> list[Finding]:
    warnings = [find_budget_shortfall(settings), find_unknown_limit(settings)]
    if runtime is not None and (shrunk := find_shrunk_fetches(settings, brokers)):
        with suppress(OnceflowError):
            if runtime.graph.depends_on_arrival_order(inspects_code=True):
                warnings.append(shrunk)
    return [CheckFindingFactory("memory").warning(*each) for each in warnings if each]
