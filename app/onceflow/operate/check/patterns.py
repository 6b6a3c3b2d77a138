"""Shows in ``onceflow check`` which topics each pattern matches."""

from __future__ import annotations

from collections.abc import Iterator

from onceflow.engine.runtime.topology_description import Topology
from onceflow.operate.check.rules import CheckFindingFactory, Finding


def report_patterns(topology: Topology) -> Iterator[Finding]:
    for each in topology.patterns:
        report = CheckFindingFactory("patterns", each.pattern)
        if each.topics:
            yield report.ok(f"reads {', '.join(each.topics)}")
        else:
            yield report.warning(
                "the pattern matches no topic that the application can read",
                "If such topics exist, check their ACLs and the pattern. It is a regular "
                "expression, not a glob: write '.*' for any text, and '\\.' for a dot.",
            )
