"""Derives what an epoch may do from its version's role and plan in a blue/green upgrade."""

from __future__ import annotations

from dataclasses import dataclass

from onceflow.decisions.upgrade.cutover import FROZEN_TIME_STAGES, SHADOW_STAGES, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import ShadowPlan


@dataclass(frozen=True, slots=True)
class UpgradePolicy:
    """The restrictions on an epoch.

    Attributes:
        is_active: Whether the version reads all input, and runs what the wall clock triggers.
        is_shadow: Whether output to topics and sinks is dropped.
        is_inactive: Whether no records are processed.
        is_event_time_frozen: Whether watermarks must not advance.
        frozen_tables: The tables that agents must not change, because they are copied.
        idle_agents: The agents that receive no records.
        unread_topics: The input topics that a standby does not fetch.
    """

    is_active: bool
    is_shadow: bool
    is_inactive: bool
    is_event_time_frozen: bool
    frozen_tables: frozenset[str]
    idle_agents: frozenset[str]
    unread_topics: frozenset[str]

    @classmethod
    def of(cls, stage: UpgradeStage, plan: ShadowPlan) -> UpgradePolicy:
        plan = plan if stage in SHADOW_STAGES else ShadowPlan()
        return cls(
            is_active=stage is UpgradeStage.ACTIVE,
            is_shadow=stage in SHADOW_STAGES,
            is_inactive=stage is UpgradeStage.INACTIVE,
            is_event_time_frozen=stage in FROZEN_TIME_STAGES,
            frozen_tables=frozenset(plan.tables.keys() - plan.computed.keys()),
            idle_agents=plan.idle_agents,
            unread_topics=plan.skipped | plan.deferred,
        )
