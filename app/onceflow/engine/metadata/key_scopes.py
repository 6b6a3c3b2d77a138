"""Gives each agent the *scope* of its idempotency keys, which it keeps when it is renamed.

A scope consists of the first names of the application and the agent. An agent that appears while
another one of its topics disappears is that agent under a new name. If there are several such
agents, the scope stays undecided, which matters only to an agent that requests a key.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import KeyScope


def assign_scopes(
    metadata: MetadataRecords,
    app_name: str,
    agents: Mapping[str, tuple[str, ...]],
    old_names: Mapping[str, str],
) -> dict[str, KeyScope]:
    """Return the scope of each agent. No two agents get the same one.

    Args:
        metadata: The records of the application, or of the one that it continues.
        app_name: The application's id without its version.
        agents: The input topics of each agent.
        old_names: The former names that the user has stated.
    """
    stored = metadata.scan(kinds.KEY_SCOPE)
    manifest = metadata.get(kinds.MANIFEST)
    deployed = manifest.agents if manifest else stored.keys()
    scopes: dict[str, KeyScope] = {}

    def is_free(scope: KeyScope) -> bool:
        return not scope.candidates and all(each.names != scope.names for each in scopes.values())

    def inherit(name: str, former: str) -> None:
        if name not in scopes and former in stored and is_free(stored[former]):
            scopes[name] = replace(stored[former], topics=agents[name])

    # A name can return while the agent that first had it still runs under another one.
    for name in sorted(agents, key=lambda each: each not in deployed):
        inherit(name, name)
    removed = _list_possibly_renamed(stored, deployed, agents)
    for name in agents:
        inherit(name, old_names.get(name, ""))
    for name, former in _iter_moves(agents.keys() - scopes.keys(), removed):
        inherit(name, former)
    free = {name: stored[name] for name in removed if is_free(stored[name])}
    added = {name: topics for name, topics in agents.items() if name not in scopes}
    for name, topics in added.items():
        candidates = [each for each, scope in free.items() if _overlap(scope.topics, topics)]
        rivals = [e for e in added.values() for c in candidates if _overlap(free[c].topics, e)]
        if len(rivals) == 1:
            inherit(name, candidates[0])
            continue
        scope = KeyScope(app_name, name, topics)
        while not is_free(scope):
            scope = replace(scope, agent=f"{scope.agent}~")
        scopes[name] = replace(scope, candidates=tuple(candidates))
    return scopes


def _list_possibly_renamed(
    stored: Mapping[str, KeyScope], deployed: Collection[str], agents: Collection[str]
) -> list[str]:
    """Return the agents that this deployment has removed, or an earlier ambiguous one."""
    recent = {*deployed, *agents} & stored.keys()
    names = recent.union(*[stored[each].candidates for each in recent])
    return sorted((names & stored.keys()).difference(agents))


def _iter_moves(added: Collection[str], removed: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the new and old name of each agent whose function has moved to another module."""
    for name in sorted(added):
        function = name.rpartition(".")[2]
        new, old = (
            [e for e in side if e.rpartition(".")[2] == function] for side in (added, removed)
        )
        if len(new) == len(old) == 1:
            yield name, old[0]


def _overlap(topics: Collection[str], others: Collection[str]) -> bool:
    """Return whether two agents share a topic, or neither declares one."""
    return not {*(topics or [""])}.isdisjoint(others or [""])


def iter_restored_scope_records(
    saved: MetadataRecords, target: MetadataRecords, new_names: Mapping[str, str]
) -> Iterator[MetadataRecord]:
    """Yield the saved scopes, unless the target has its own, under which it has made calls."""
    if not target.scan(kinds.KEY_SCOPE):
        manifest = saved.get(kinds.MANIFEST)
        for name, scope in saved.scan(kinds.KEY_SCOPE).items():
            if manifest is None or name in manifest.agents:
                yield kinds.KEY_SCOPE.encode(new_names.get(name, name), scope)
