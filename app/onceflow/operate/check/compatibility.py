"""Shows in ``onceflow check`` which behaviour of earlier releases an application keeps.

The warnings are advice: a program may well be right with the behaviour for which it was written.
"""

from __future__ import annotations

from onceflow.decisions.compatibility import DIFFERENCES, Harm, KeptBehavior
from onceflow.engine.clients.compatibility_resolver import SETTING_ADVICE
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.topology_description import TopicRole
from onceflow.errors import OnceflowError
from onceflow.operate.check.exposures import FINDERS, ProgramParts
from onceflow.operate.check.rules import AppKafkaState, CheckFindingFactory, Finding, FindingLevel
from onceflow.public_names import repr_error


async def check_compatibility(
    runtime: EngineComponents, facts: AppKafkaState, timeout_s: float
) -> list[Finding]:
    """Report the release that a worker would choose, and each behaviour that it would keep."""
    resolver, backup = runtime.compatibility, facts.topics.get(runtime.offset_backup.topic)
    inputs = [each.name for each in facts.topology.topics if TopicRole.SOURCE in each.roles]
    has_backup = runtime.app.conf.topic_allow_declare if backup is None else not backup.is_denied
    runtime.clients.admin.timeout_s = timeout_s
    try:
        await resolver.load()
        if has_backup:
            await resolver.predict(inputs, [*runtime.state_registry.list_changelog_topics()])
    except OnceflowError as error:
        return [CheckFindingFactory("compatibility").skipped(f"could not be read: {error}")]
    finally:
        await runtime.clients.stop()
        runtime.clients.discard_closed_admin_client()
    report, summary = CheckFindingFactory("compatibility", resolver.release), resolver.describe()
    is_assumed = resolver.source.is_assumption
    return [
        report.warning(summary, SETTING_ADVICE) if is_assumed else report.ok(summary),
        *report_kept_behaviors(runtime),
    ]


def report_kept_behaviors(runtime: EngineComponents) -> list[Finding]:
    """Return a finding for each kept behaviour: a warning if it can harm this program."""
    runtime.compatibility.decide_for_agents()
    program, kept = ProgramParts(runtime), runtime.context.compatibility.kept
    findings = [_report_behavior(each, program) for each in DIFFERENCES if each in kept]
    if any(each.level is FindingLevel.WARNING for each in findings):
        findings.append(_report_tests(program))
    return findings


def _report_behavior(behavior: KeptBehavior, program: ProgramParts) -> Finding:
    report = CheckFindingFactory("compatibility", behavior.value)
    description, risk = DIFFERENCES[behavior].description, DIFFERENCES[behavior].risk
    if not isinstance(risk, Harm):
        return report.ok(description)
    try:
        parts = ", ".join(FINDERS[risk.exposure](program))
    except Exception as error:  # noqa: BLE001 - advice about the user's classes must fail no check
        parts = f"any part of the program, which could not be inspected ({repr_error(error)})"
    message = f"{description}. {risk.effect}. This concerns {parts}"
    return report.warning(message, risk.remedy) if parts else report.ok(description)


def _report_tests(program: ProgramParts) -> Finding:
    resolver = program.runtime.compatibility
    message = (
        "TopologyDriver, 'onceflow try' and 'onceflow simulate' run under the rules of a new "
        "application unless ONCEFLOW_COMPATIBILITY or compatibility= is set, so tests can pass "
        "although workers give wrong results"
    )
    action = f"Run the tests with ONCEFLOW_COMPATIBILITY={resolver.release}."
    exempt = {name for (_, name), is_kept in resolver.agent_choices.items() if not is_kept}
    if added := sorted(exempt & program.agents.keys()):
        action += f" Test the added agents ({', '.join(added)}) without it: they keep nothing."
    return CheckFindingFactory("compatibility", "tests").warning(message, action)
