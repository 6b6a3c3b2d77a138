"""Shows in ``onceflow check`` the diagnostics that a worker would report at startup."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from onceflow.engine.adapter.repartition import build_concurrency_error
from onceflow.engine.ordering.order_reports import report_order_gaps
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.deployment_refusal import report_harmful_changes
from onceflow.engine.runtime.program_checks import (
    check_declarations,
    check_partition_counts,
    check_pending_records,
    check_standby_copy,
)
from onceflow.engine.runtime.topic_advice import report_topic_advice
from onceflow.engine.runtime.topology_description import predict_order
from onceflow.engine.topology.agent_inspection import iter_stream_methods
from onceflow.engine.watermarks.chained_stages import build_stage_graph, report_stage_advice
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.check.rules import CheckFindingFactory, Finding


def _check_concurrent_agents(agents: Mapping[str, Any]) -> None:
    for name, agent in agents.items():
        if agent.concurrency > 1 and "group_by" in iter_stream_methods(agent.fun):
            raise build_concurrency_error(name, "group_by")


async def check_program(runtime: EngineComponents, timeout_s: float) -> list[Finding]:
    """Check the declarations, and compare them with the manifest, which must have been read."""
    diagnostics, overall = runtime.context.diagnostics, CheckFindingFactory("diagnostics")
    findings: list[Finding] = []
    try:
        check_declarations(runtime)
        _check_concurrent_agents(runtime.app.agents)
        order, state = predict_order(runtime), runtime.state_registry
        report_order_gaps(order, diagnostics)
        report_stage_advice(build_stage_graph(order, state), state, diagnostics)
        check_partition_counts(runtime)
        check_standby_copy(runtime)
    except OnceflowError as error:
        return [overall.from_error(error)]
    runtime.clients.admin.timeout_s = timeout_s
    try:
        await report_harmful_changes(runtime)
        await report_topic_advice(runtime)
        try:
            await check_pending_records(runtime)
        except ConfigError as error:
            findings.append(overall.from_error(error))
    except OnceflowError as error:
        message = f"the stored state could not be compared: {error}"
        findings.append(overall.failure(message, "Correct that, and run the check again."))
    finally:
        await runtime.clients.stop()
        runtime.clients.discard_closed_admin_client()
    for each in diagnostics.found:
        report = CheckFindingFactory("diagnostics", each.selector)
        create = report.failure if diagnostics.is_error(each) else report.warning
        place = f" ({each.code})" if each.code else ""
        findings.append(create(each.message + place, f"{each.fix[0].upper()}{each.fix[1:]}."))
    return findings or [overall.ok("none in the declarations, or against the stored state")]
