"""Shows in ``onceflow check`` whether workers accept the partitions that an input has gained."""

from __future__ import annotations

from onceflow.decisions.rescale_plan import SECOND_RUN_ADVICE, RescaleStage
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.check.rules import CheckFindingFactory, Finding


async def check_partition_growth(runtime: EngineComponents, timeout_s: float) -> list[Finding]:
    """Run a worker's check, which also finds the internal topics that are kept or replaced."""
    report = CheckFindingFactory("co-partitioning")
    runtime.clients.admin.timeout_s = timeout_s
    try:
        rescale = runtime.context.rescale = await runtime.offset_backup.read_rescale_state()
        if rescale is None or rescale.stage is RescaleStage.DONE:
            metadata = await runtime.offset_backup.read_stable_metadata()
            runtime.edge_observer.load()
            if rejection := metadata.get(kinds.REJECTED_START):
                await runtime.rejected_start.mark_unused_topics(rejection)
            await runtime.growth.check_declared_inputs()
        elif rescale.stage is RescaleStage.SETTLING:
            message = f"a rescale is not finished, so workers do not read {rescale.unread_input}"
            return [report.warning(message, f"To finish it, {SECOND_RUN_ADVICE}.")]
    except DataAtRisk as error:
        return [report.from_error(error)]
    except OnceflowError as error:
        return [report.skipped(f"earlier partition counts could not be read: {error}")]
    finally:
        await runtime.clients.stop()
        runtime.clients.discard_closed_admin_client()
    return []


def follows_from_growth(finding: Finding) -> bool:
    """Return whether a finding compares partition counts, which only the rescale must correct."""
    return (
        finding.check == "co-partitioning"
        or (finding.check == "topics" and "but the application needs" in finding.message)
        or finding.subject.startswith(DiagnosticKind.PARTITION_COUNTS_DIFFER)
    )
