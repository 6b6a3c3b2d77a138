"""Finds the problems of a memory budget, for a worker's log and for ``onceflow check``."""

from __future__ import annotations

from typing import NamedTuple

from onceflow.decisions.memory_budget import BUDGET_BYTES_MIN, DEFAULT_BUDGET_BYTES, divide_budget
from onceflow.environment import env
from onceflow.kafka.configuration import size_prefetching
from onceflow.settings import Settings


class BudgetWarning(NamedTuple):
    """A consequence of the memory budget, and its remedy."""

    meaning: str
    action: str


def find_budget_shortfall(settings: Settings) -> BudgetWarning | None:
    """Return a warning if the buffers exceed a budget that the user or the container has set."""
    budget, sizes = settings.memory_budget_bytes, settings.buffer_sizes
    is_limited = settings.is_explicit("memory_budget_bytes") or budget < DEFAULT_BUDGET_BYTES
    needed = max(sizes.total_bytes, BUDGET_BYTES_MIN)
    if not is_limited or needed <= budget:
        return None
    shares = divide_budget(budget)
    names = "state_memory_bytes", "in_flight_bytes", "commit_bytes"
    large = " and ".join(name for name in names if getattr(sizes, name) > getattr(shares, name))
    return BudgetWarning(
        f"a worker can need {needed >> 20} MiB, but its memory budget is {budget >> 20} MiB",
        "Raise memory_budget_bytes or the container's memory limit"
        + (f", or lower {large}." if large else "."),
    )


def find_unknown_limit(settings: Settings) -> BudgetWarning | None:
    """Return a warning if the default budget should follow an ECS task's limit, but cannot."""
    if settings.is_explicit("memory_budget_bytes") or env.memory_limit() is not None:
        return None
    if (problem := env.ecs_task_memory().problem) is None:
        return None
    return BudgetWarning(
        f"no memory limit was found in this ECS task ({problem}), so each worker has the default "
        f"budget of {settings.memory_budget_bytes >> 20} MiB",
        "Set memory_budget_bytes to at most 80% of the memory that a worker process may use.",
    )


def find_shrunk_fetches(settings: Settings, brokers: int) -> BudgetWarning | None:
    """Return the warning for a program that depends on arrival order, if its fetches shrink."""
    options, sizes = settings.kafka, settings.buffer_sizes
    if not settings.is_explicit("memory_budget_bytes") or "fetch.max.bytes" in options:
        return None
    actual, full = (
        size_prefetching(options, each, brokers)["fetch.max.bytes"]
        for each in (sizes, sizes.with_full_fetches())
    )
    if actual >= full:
        return None
    return BudgetWarning(
        "memory_budget_bytes makes fetches smaller, so some partitions can run far ahead in a "
        "backlog. That can change this application's results, which depend on arrival order",
        f"Set kafka.fetch.max.bytes to {full}, or remove memory_budget_bytes. A compressed "
        "backlog can then need more memory. See 'onceflow docs operating'.",
    )
