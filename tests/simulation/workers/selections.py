"""Mixes records of another event type into some plans, whose topics then have ``select=``.

The oracles do not know about these records: all results must be those of the plan without them.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from simulation.workers.model import JOIN_SOURCES, Plan, Restart

FIRST_SEED_WITH_SELECTIONS = 1_500_000
"""Lower seeds have none, because tests and mutations rely on their plans."""


def with_selections(plan: Plan) -> Plan:
    """Return a plan in which undecodable records of another type may follow each record."""
    rng = Random(f"selections {plan.seed}")
    # A rescale would move the other records by their own key.
    is_possible = plan.seed >= FIRST_SEED_WITH_SELECTIONS and plan.restart is not Restart.RESCALE
    if not is_possible or rng.random() > 0.3:
        return plan
    joined = set[str]()
    if any(each.source in JOIN_SOURCES for each in plan.agents):
        joined = {"a", plan.stream_join.right}
        joined -= {"a"} if plan.stream_join.is_repartitioned else set()
    selections = {each: rng.choice(("key", "header")) for each in plan.topics if each not in joined}
    records = tuple(
        replace(each, unselected=rng.choice((0, 0, 1, 1, 2, 5)) * (each.topic in selections))
        for each in plan.records
    )
    return replace(plan, selections=tuple(selections.items()), records=records)
