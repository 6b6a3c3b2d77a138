"""The effects outside Kafka that a reset or restore repeats: rows in sinks, and external calls."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.dataflow import AGENT
from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.runtime.topology_description import EdgeKind, SinkNode, describe_topology
from onceflow.engine.topology.code_hints import may_call
from onceflow.sinks.row_conversion import identify_upsert_target
from onceflow.sinks.sql_table import SqlTableSink, find_key_mismatch

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


def _find_upsert_sinks(runtime: EngineRuntime) -> dict[str, object]:
    agents = cast("Mapping[str, Any]", runtime.app.agents).values()
    sinks = (each for agent in agents for each in (*agent.participants, *agent.outbox_sinks))
    return {each.name: each for each in sinks if identify_upsert_target(each)}


def iter_row_harms(
    runtime: EngineRuntime, subject: str, sinks: Collection[SinkNode]
) -> Iterator[Harm]:
    """Yield a harm if any of ``sinks`` appends the rows that ``subject`` names a second time.

    This blocks, because it asks the databases whether their tables can replace rows.
    """
    upserts = _find_upsert_sinks(runtime)
    if names := ", ".join(each.called for each in sinks if each.name not in upserts):
        yield Harm(
            HarmName.REPEATED_ROWS,
            f"{subject} would be appended to {names} a second time. An SQL sink replaces them "
            "instead if some columns identify each row: set key= to those columns, give the table "
            "the unique index that 'onceflow check MODULE:APP --sinks' asks for, and then repeat "
            "this command. Otherwise accept this, and remove the earlier rows before you start the "
            "workers.",
        )
    for each in sinks:
        sink = upserts.get(each.name)
        if isinstance(sink, SqlTableSink) and (mismatch := find_key_mismatch(sink)):
            problems = "; it ".join(alteration.problem for alteration in mismatch.alterations)
            yield Harm(
                HarmName.REPEATED_ROWS,
                f"{subject} could not replace the earlier rows in {each.called}, and no worker "
                f"would start. The table {problems}. Run the statements that 'onceflow check "
                "MODULE:APP --sinks' prints, and then repeat this command.",
            )


def iter_upsert_notices(
    runtime: EngineRuntime, subject: str, sinks: Collection[SinkNode]
) -> Iterator[str]:
    upserts = _find_upsert_sinks(runtime)
    if names := ", ".join(each.called for each in sinks if each.name in upserts):
        yield f"{subject} will be written again to {names}, and replace the rows with their keys."


def find_idempotency_key_users(runtime: EngineRuntime) -> set[str]:
    """Return the topology nodes whose records, windows or timers may be asked for their keys."""
    code = {name: [*functions] for name, functions in runtime.graph.expected.code.items()}
    agents = cast("Mapping[str, Any]", runtime.app.agents).values()
    for agent in agents:
        ahead = [agent.ahead.function] if agent.ahead else []
        code.setdefault(AGENT + agent.name, []).extend([agent.fun, *ahead])
    users = {
        name
        for name, functions in code.items()
        if any(may_call(each, "idempotency_key") for each in functions if each is not None)
    }
    edges = describe_topology(runtime).edges
    return users | {e.start for e in edges if e.kind is EdgeKind.READS and e.end in users}
