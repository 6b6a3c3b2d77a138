"""Shows in ``onceflow check`` what a worker's first start after an upgrade would find."""

from __future__ import annotations

from onceflow.engine.metadata.stored_facts import UPGRADE_STEPS
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.first_start import (
    describe_changed_rules,
    describe_incompatible_members,
    list_incompatible_members,
    require_one_reading,
)
from onceflow.engine.runtime.topology_description import TopicRole
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.operate.check.rules import AppKafkaState, CheckFindingFactory, Finding


async def predict_first_start(
    runtime: EngineComponents, state: AppKafkaState, timeout_s: float
) -> list[Finding]:
    """Load the stored facts, and report whether the stored data opens under the present rules."""
    report = CheckFindingFactory("compatibility")
    backup = state.topics.get(runtime.offset_backup.topic)
    inputs = [each.name for each in state.topology.topics if TopicRole.SOURCE in each.roles]
    has_backup = runtime.app.conf.topic_allow_declare if backup is None else not backup.is_denied
    runtime.clients.admin.timeout_s = timeout_s
    findings: list[Finding] = []
    try:
        await runtime.history.load()
        if has_backup:
            await runtime.history.predict(inputs)
        if members := await list_incompatible_members(runtime):
            action = "Stop these workers before you start this release."
            findings.append(report.warning(describe_incompatible_members(members), action))
        if runtime.history.found.had_other_rules:
            action = f"Follow the steps in {UPGRADE_STEPS}."
            findings.append(report.warning(describe_changed_rules(runtime), action))
        await require_one_reading(runtime)
    except DataAtRisk as error:
        findings.append(report.from_error(error))
    except OnceflowError as error:
        findings.append(report.skipped(f"could not be read: {error}"))
    finally:
        await runtime.clients.stop()
        runtime.clients.discard_closed_admin_client()
    return findings or [report.ok("the stored data needs no upgrade step")]
