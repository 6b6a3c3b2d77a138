"""Finds the carried tables whose current contents may have gone into a rebuilt table.

In shadow mode, an agent combines old records with today's entries of a carried table. That is
harmless if the agent only updates the table, or if its entries never change.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import textwrap
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.topology.agent_inspection import unwrap_table
from onceflow.engine.topology.code_hints import find_reachable_objects
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LogReadStalled, read_to_end

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot

_READ_RECORDS_MAX: Final = 100_000
"""The entries of a longer changelog partition count as changing, so that the check stays fast."""


class CarriedRead(NamedTuple):
    """A carried table, and whether it is written by the same input and decides what is skipped."""

    table: str
    is_filter: bool


async def find_carried_reads(
    runtime: EngineRuntime, active: VersionSnapshot, standby: VersionSnapshot, table: str
) -> list[CarriedRead]:
    """Return the carried tables that may influence the standby's computed ``table``."""
    plan, manifest = standby.plan or ShadowPlan(), standby.manifest
    edges = {each.edge for each in manifest.edges} if manifest else set[Edge]()
    if is_own_code := runtime.app.conf.id == standby.name:
        edges |= runtime.graph.map_edges_to_origins().keys()
    edges = {each for each in edges if each.processor.removeprefix(AGENT) not in plan.idle_agents}
    users, senders = _find_feeders(edges, table, plan.tables[table].inputs)
    own = _find_written_tables(active, users | senders, plan.tables[table].inputs)
    agents: Mapping[str, Any] = cast("Any", runtime.app).agents
    found, filters = set[str](), set[str]()
    for processor, access, name in sorted(edges):
        is_used = access in (Access.USES, Access.WRITES) and processor in users | senders
        if not (is_used and name in plan.shared_reads and name in plan.carried):
            continue
        agent = agents.get(processor.removeprefix(AGENT)) if is_own_code else None
        if plan.tables[name].definition.owner or processor == CALLBACK + name:
            continue
        if agent is None or _may_read(agent, name, plan.carried, is_sender=processor in senders):
            found.add(name)
            if agent is not None and _is_condition(agent, name, table):
                filters.add(name)
    return [
        CarriedRead(name, is_own and name in filters)
        for name in sorted(found)
        for is_own in [plan.tables[name].source in own]
        if is_own or await _may_have_changed(runtime, plan, name)
    ]


def _find_written_tables(
    version: VersionSnapshot, processors: Collection[str], inputs: Collection[str]
) -> set[str]:
    """Return the tables that ``processors``, or other readers of ``inputs``, have written."""
    edges = [each.edge for each in version.manifest.edges] if version.manifest else []
    readers = {e.processor for e in edges if e.access is Access.READS and e.target in inputs}
    writers = readers.union(processors)
    return {e.target for e in edges if e.access is Access.WRITES and e.processor in writers}


def _find_feeders(
    edges: Collection[Edge], table: str, inputs: Collection[str]
) -> tuple[set[str], set[str]]:
    """Return the processors that use a table, and those whose records reach them."""
    users = {e.processor for e in edges if e.as_use[1:] == (Access.USES, table)}
    senders = set[str]()
    while True:
        readers = users | senders
        topics = {e.target for e in edges if e.access is Access.READS and e.processor in readers}
        topics.difference_update(inputs)
        found = {e.processor for e in edges if e.access is Access.SENDS and e.target in topics}
        if found <= senders:
            return users, senders
        senders |= found


def _parse_agent(agent: Any) -> tuple[ast.AST, dict[str, Any]]:
    """Return an agent's syntax tree and variables, which are empty if it has no source."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(agent.fun)))
        variables = inspect.getclosurevars(agent.fun)
    except OSError, SyntaxError, TypeError, ValueError:
        return ast.Pass(), {}
    return tree, {**variables.globals, **variables.nonlocals}


def _is_condition(agent: Any, carried: str, computed: str) -> bool:
    """Return whether an ``if`` on the table ``carried`` skips records, or guards ``computed``."""
    tree, values = _parse_agent(agent)

    def mentions(node: ast.AST, name: str) -> bool:
        used = [values.get(each.id) for each in ast.walk(node) if isinstance(each, ast.Name)]
        return any(unwrap_table(each) is agent.app.tables.get(name, tree) for each in used)

    return any(
        mentions(node, computed) or any(isinstance(each, ast.Continue) for each in ast.walk(node))
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and mentions(node.test, carried)
    )


def _may_read(agent: Any, table: str, carried: Collection[str], *, is_sender: bool) -> bool:
    """Return False if the agent names a table only where shadow mode discards the result."""
    (tree, values), tables = _parse_agent(agent), agent.app.tables
    names = {
        name: each
        for name, value in values.items()
        for each in carried
        if unwrap_table(value) is tables.get(each, tree)
    }
    functions = [each for each in values.values() if inspect.isfunction(each)]
    reached = (each for function in functions for each in find_reachable_objects(function, ()))
    if table not in names.values() or any(unwrap_table(e) is tables[table] for e in reached):
        return True
    return table in map(names.get, _iter_used_names(tree, names, is_sender=is_sender))


def _iter_used_names(node: ast.AST, carried: Collection[str], *, is_sender: bool) -> Iterator[str]:
    match node:
        case (
            ast.AugAssign(ast.Subscript(ast.Name(name)))
            | ast.Assign([ast.Subscript(ast.Name(name))])
            | ast.Delete([ast.Subscript(ast.Name(name))])
        ) if name in carried:
            return
        case ast.Expr(ast.Yield() | ast.Await(ast.Call(ast.Attribute(attr="send")))) if (
            not is_sender
        ):
            return
        case ast.Name(name):
            yield name
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _iter_used_names(child, carried, is_sender=is_sender)


async def _may_have_changed(runtime: EngineRuntime, plan: ShadowPlan, name: str) -> bool:
    table = plan.tables[name]
    for number in range(table.definition.partitions):
        partition = Partition(table.source_changelog, number)
        try:
            if await asyncio.to_thread(_has_overwrites, runtime, partition):
                return True
        except LogReadStalled:
            return True
    return False


def _has_overwrites(runtime: EngineRuntime, changelog: Partition) -> bool:
    """A gap that is longer than a transaction marker may be a value that was compacted away."""
    keys, expected = set[bytes | None](), range(1)
    with closing(read_to_end(runtime.clients.config, changelog)) as polls:
        for run in (run for runs, _ in polls for run in runs):
            for offset, key in zip(run.offsets, run.keys, strict=True):
                if key in keys or offset not in expected or len(keys) >= _READ_RECORDS_MAX:
                    return True
                keys.add(key)
                expected = range(offset + 1, offset + 3)
    return False
