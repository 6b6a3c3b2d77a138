"""Shows in ``onceflow check`` whether workers can resume from the committed offsets."""

from __future__ import annotations

from onceflow.engine.runtime.topology_description import Topology
from onceflow.errors import OnceflowError
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.operate.lag import CommittedOffsetState, classify_offset, open_admin_clients


async def check_committed_offsets(
    config: ClientConfig, topology: Topology, timeout_s: float
) -> list[Finding]:
    """Warn of offsets that a new owner would reject. A running worker may still replace them."""
    report = CheckFindingFactory("offsets")
    try:
        async with open_admin_clients(config, timeout_s) as (admin, offsets):
            inputs = [p for p in await admin.list_partitions() if p.topic in topology.read_topics]
            if not inputs:
                return []
            # In this order, a valid offset stays within the bounds while all three advance.
            starts = await admin.fetch_start_offsets(inputs)
            committed = await offsets.fetch_committed(
                topology.app, inputs, OffsetReadConsistency.LATEST, timeout_s
            )
            ends = await admin.fetch_end_offsets(inputs)
    except OnceflowError as error:
        return [report.skipped(f"the committed offsets could not be read: {error}")]
    rejected = [
        f"{partition.topic}[{partition.number}]"
        for partition, at in sorted(committed.items())
        if at.offset is not None
        and at.offset >= 0  # A negative offset is in the backlog topic of a rescale.
        and classify_offset(at, starts[partition], ends[partition])
        is not CommittedOffsetState.COMMITTED
    ]
    if not rejected:
        return []
    return [
        report.warning(
            f"workers cannot resume from the committed offset of {', '.join(rejected)}",
            "Before you stop or start a worker, run 'onceflow lag MODULE:APP' for the cause.",
        )
    ]
