"""Reads from the offset backup topic whether one agent keeps a behaviour of an earlier release.

Only an agent that may have run with a behaviour has something to keep. The manifest shows that,
but every claim replaces it. So the same claim also stores each answer, which never changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from onceflow.decisions.compatibility import KeptBehavior, list_behaviors
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.compatibility_records import find_release_history
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords

PENDING_AGENT_SUFFIX: Final = "-pending"
"""Ends the name of the agent that fills the pending topic of an agent in key order."""

_FIRST_FORMAT_WITH_CHOICES: Final = 4


class EarlierDeployment(NamedTuple):
    """An application's records. ``renamed`` maps today's agents to their other names in them."""

    app_id: str
    metadata: MetadataRecords
    renamed: Mapping[str, str]

    def has_behavior(self, behavior: KeptBehavior) -> bool:
        history = find_release_history(self.metadata)
        return history is not None and behavior in list_behaviors(history.release)


class DeclaredAgent(NamedTuple):
    """An agent of the running program. ``all_names`` lists all agents of that program."""

    app_id: str
    name: str
    inputs: Collection[str]
    all_names: Collection[str]


def build_choice_records(choices: Mapping[tuple[KeptBehavior, str], bool]) -> list[MetadataRecord]:
    """Return the records that store whether each behaviour is kept by each agent."""
    return [kinds.AGENT_BEHAVIOR.encode(" ".join(key), each) for key, each in choices.items()]


def is_kept_by_agent(
    behavior: KeptBehavior, agent: DeclaredAgent, deployments: Sequence[EarlierDeployment]
) -> bool:
    """Return False only if the deployments prove that the agent has nothing to keep."""
    histories = [_AgentHistory(behavior, agent, each) for each in deployments]
    choices = [each for history in histories for each in history.list_choices()]
    if choices:
        return choices[0]
    return not histories or any(each.may_have_run() for each in histories)


class _AgentHistory:
    """What one deployment shows about an agent and a behaviour."""

    def __init__(
        self, behavior: KeptBehavior, agent: DeclaredAgent, deployment: EarlierDeployment
    ) -> None:
        self._behavior, self._agent, self._deployment = behavior, agent, deployment
        self._declared = {*map(self._translate, agent.all_names)}
        stored = deployment.metadata.scan(kinds.AGENT_BEHAVIOR).items()
        self._choices = {
            key.partition(" ")[2]: each for key, each in stored if key.startswith(f"{behavior} ")
        }

    def _translate(self, name: str) -> str:
        """Return the name that an agent or a topic had. Generated names have the id in them."""
        other = self._deployment
        if name in other.renamed:
            return other.renamed[name]
        rest = name.removeprefix(f"{self._agent.app_id}-")
        return name if rest == name else f"{other.app_id}-{rest}"

    def _find_own_names(self, names: Iterable[str]) -> list[str]:
        """Return the agent's name, or else the names that it may have had in another module."""
        own, names = self._translate(self._agent.name), [*names]
        if found := [each for each in names if each in (own, self._agent.name)]:
            return [own] if own in found else [e for e in found if e not in self._declared]
        function = own.rpartition(".")[2]
        return [e for e in names if e not in self._declared and e.rpartition(".")[2] == function]

    def list_choices(self) -> list[bool]:
        return [self._choices[each] for each in self._find_own_names(reversed(self._choices))]

    def may_have_run(self) -> bool:
        """Return whether an agent without a stored choice may have run with the behaviour."""
        manifest = self._deployment.metadata.get(kinds.MANIFEST)
        # If the stored release lacks the behaviour, the setting has just asked for it.
        if manifest is None or not self._deployment.has_behavior(self._behavior):
            return True
        is_unknown_kept = manifest.format_version < _FIRST_FORMAT_WITH_CHOICES
        agents = {*manifest.agents}
        in_key_order = {e for e in agents if e + PENDING_AGENT_SUFFIX in agents}
        others = agents - in_key_order - {e + PENDING_AGENT_SUFFIX for e in in_key_order}
        keeping = {each for each in others if self._choices.get(each, is_unknown_kept)}
        if own := self._find_own_names(manifest.agents):
            return not keeping.isdisjoint(own)
        # A new agent on the input of a removed one cannot be told from a renamed agent.
        return bool(keeping - self._declared) and self._has_known_input()

    def _has_known_input(self) -> bool:
        read = {each.topic for each in self._deployment.metadata.scan(kinds.POSITION)}
        inputs = self._agent.inputs
        return not (read and inputs and read.isdisjoint([*inputs, *map(self._translate, inputs)]))
