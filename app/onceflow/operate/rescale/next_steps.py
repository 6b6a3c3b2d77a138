"""Lists what the user still has to do after a run of ``onceflow rescale``, in the fastest order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from onceflow.decisions.rescale_plan import RescaleStage
from onceflow.engine.clients.topic_creation import TopicCreationPlan
from onceflow.operate.rescale.planning import (
    InputProducerRunState,
    RescaleDirection,
    RescaleFacts,
    RescalePlan,
    RescaleRequest,
)


def iter_next_steps(
    request: RescaleRequest,
    plan: RescalePlan,
    facts: RescaleFacts,
    declared: Mapping[str, TopicCreationPlan],
) -> Iterator[str]:
    """Yield the steps that are due once ``plan`` is executed.

    ``declared`` has the topics as the application's code declares them.
    """
    if plan.way is RescaleDirection.BACK:
        yield f"Start the workers. They process only the old partitions (count: {plan.before})."
        yield "Stop them, and run this command again without --undo. Until then, the others wait."
        return
    if plan.stage is RescaleStage.SETTLING:
        yield from _iter_settling_steps(request, plan, facts)
    if outdated := _describe_outdated_counts(plan, facts, declared):
        yield f"Set partitions={plan.count} in your code for {outdated}."
    yield f"Start the workers. Up to {plan.count} can share these topics."
    if request.producers is InputProducerRunState.STOPPED:
        yield "Start any producers that you have stopped."
    if facts.is_shuffle:
        yield (
            f"When 'onceflow lag' shows no lag, delete any topics {plan.app_id}-*-{plan.count}-"
            "backlog. They have unlimited retention."
        )


def _iter_settling_steps(
    request: RescaleRequest, plan: RescalePlan, facts: RescaleFacts
) -> Iterator[str]:
    is_stopped = request.producers is InputProducerRunState.STOPPED
    unsettled = [] if is_stopped else sorted(facts.inputs - facts.settled)
    if not facts.is_shuffle:
        yield f"Start the workers. They process only the old partitions (count: {plan.before})."
    elif plan.needs_workers:
        yield (
            "Start the workers. They read no input, but finish open transactions, outbox rows and "
            "pending records."
        )
    if unsettled:
        yield (
            f"Restart the producers of {', '.join(unsettled)}, so that they use the new count. If "
            f"you cannot, wait {request.settle_s:.0f} s instead."
        )
    if not facts.is_shuffle:
        yield "Stop the workers gracefully when they have caught up in the old partitions."
    elif plan.needs_workers:
        yield "Stop the workers gracefully when they have finished that work."
    options = " ".join(f"--settled {each}" for each in unsettled)
    yield f"Run this command again{options and f' with {options} added'}, to move the state."


def _describe_outdated_counts(
    plan: RescalePlan, facts: RescaleFacts, declared: Mapping[str, TopicCreationPlan]
) -> str:
    tables = {each.topic: f"the table {each.table}" for each in facts.tables}
    return ", ".join(
        tables.get(name, f"the topic {name}")
        for name in sorted(plan.topics.keys() & declared.keys())
        if declared[name].partitions not in (None, plan.count)
    )
