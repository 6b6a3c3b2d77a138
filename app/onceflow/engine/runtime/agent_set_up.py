"""Waits for agents that await something before they open further topics, as with ``group_by``.

A task that runs without all its topics has wrong watermarks, and a later stream misses records. So
a worker normally joins the group after the agents' set-up. But a set-up may itself wait for
partitions, an ``@app.task`` or another agent. The worker then joins first, and holds back only the
topics that those agents may open, and the watermarks of the tables that they feed.

A merge waits for the set-ups of its agents too, although one of them may wait for another's record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from faust.types import TopicT

from onceflow.decisions.commit.copartition import find_missing_partitions
from onceflow.decisions.dataflow import AGENT, Access, Edge
from onceflow.decisions.order.order_plan import AgentInput
from onceflow.engine.intake.set_up_hold import BLOCKED_POLLS_MAX, POLL_S
from onceflow.engine.runtime.await_inspection import SetUpInspector
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.code_hints import find_names, find_reachable_objects
from onceflow.environment import env
from onceflow.limits import SET_UP_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.topology.edge_observer import EdgeObserver

log = EventLogger(__name__)

_MERGE_POLL_S: Final = 0.5


@dataclass(eq=False)
class AgentSetUpWaiter:
    """Decides when a starting worker joins its group, and maintains ``awaited_agents``.

    Fields:
        paused_by_operator: The agents that ``onceflow agent pause`` has paused.
    """

    context: WorkerContext
    intake: RecordIntake
    membership: GroupMembership
    edge_observer: EdgeObserver
    graph: DataflowGraph
    inspector: SetUpInspector

    def __post_init__(self) -> None:
        self.paused_by_operator = frozenset[str]()
        self._blocked_polls = 0
        self._held_readers: dict[str, set[str]] = {}
        """For each awaited agent, the other agents that read a topic that it may open."""
        self._held_peers: set[str] = set()
        """The agents that will be merged with the topics of awaited agents."""

    @property
    def is_subscribing(self) -> bool:
        """Whether an awaited agent has opened a topic that is not fully in use yet."""
        context = self.context
        return bool(context.topology.awaited_agents) and not (
            context.topology.starting_agents and self._has_opened_topics()
        )

    def set_paused_agents(self, agents: frozenset[str]) -> None:
        """Pause these agents, in addition to those that wait for a set-up."""
        self.paused_by_operator = agents
        self.intake.set_paused_agents(agents.union(self._held_peers, *self._held_readers.values()))

    def on_topics_opened(self, agent: str, topics: Iterable[str]) -> None:
        """Make watermarks wait for an awaited agent's new topics before their first record."""
        for topic in topics if agent in self.context.topology.awaited_agents else ():
            self.context.topology.awaited_agents[agent].add(topic)
            if topic not in self.context.topology.repartition_topics:
                self.edge_observer.announce(Edge(AGENT + agent, Access.READS, topic))

    async def wait_before_joining(self) -> None:
        """Wait until the agents have started to read, or seem to need a running worker for that."""
        starting = self.context.topology.starting_agents
        if await self._wait_until(lambda: not starting or self._count_blocked_poll()):
            self.context.topology.awaited_agents = {name: set() for name in starting}
            self._held_readers = {name: self._find_other_readers(name) for name in starting}
            self._update_held_agents()
        self.inspector.clear()

    async def wait_after_joining(self) -> None:
        """Wait until the awaited agents read, and their topics have joined the tasks."""
        # A restore does not count towards the timeout, because no @app.task runs during it.
        while self.membership.is_takeover_pending:
            self._update_held_agents()
            await asyncio.sleep(POLL_S)
        if await self._wait_until(self._update_held_agents):
            await self._wait_until(self._has_opened_topics)
        self.context.topology.awaited_agents.clear()
        self._held_readers.clear()
        self._held_peers.clear()
        self.set_paused_agents(self.paused_by_operator)

    def _get_merge(self, agent: str) -> frozenset[AgentInput]:
        merges = self.graph.order.merges.values()
        return frozenset[AgentInput]().union(*[m for m in merges if agent in {e.agent for e in m}])

    async def watch_merges(self) -> None:
        """Report the set-ups that hold up a merge for too long, and resolve deadlocks."""
        intake, agents = self.intake, self.context.app.agents
        waited_s = {name: 0.0 for name, agent in agents.items() if get_topic_names(agent.channel)}
        while waited_s:
            await asyncio.sleep(_MERGE_POLL_S)
            started = {each.owner for each in intake.gate.cursors if each.readers}
            waited_s = {name: s for name, s in waited_s.items() if name not in started}
            busy = {e.owner for at in intake.inputs.busy for e in intake.get_cursors(at.partition)}
            for name in filter(self._get_merge, sorted(busy & waited_s.keys())):
                waited_s[name] += _MERGE_POLL_S
                is_blocked = self.inspector.is_blocked(name)  # A polling loop shows only over time.
                if waited_s[name] >= SET_UP_S_MAX:
                    del waited_s[name]
                    self._on_merge_held_up(name, is_blocked=is_blocked)

    def _on_merge_held_up(self, agent: str, *, is_blocked: bool) -> None:
        plan = self.graph.order
        is_strict = plan.list_time_ordered_agents(self._get_merge(agent))
        outcome = "wait for it"
        if is_blocked and not is_strict:
            self.intake.merged.continue_without(agent)
            outcome = "go ahead of its records, because it may be waiting for them"
        log.warning(
            LogEvent.AGENT_STARTS_LATE,
            agents=[agent],
            meaning=f"the agent has not started to read within {SET_UP_S_MAX:.0f} s; the agents "
            f"that share its tables {outcome}",
            action='give it order="arrival" if it waits for another agent'
            + ("" if is_strict else ', or order="time" if the others must wait for it'),
        )

    async def _wait_until(self, is_done: Callable[[], bool]) -> bool:
        """Return False, and report the agents that do not read yet, if the wait times out."""
        deadline_s = env.monotonic() + SET_UP_S_MAX
        while not (is_done() or self.context.app.should_stop):
            if env.monotonic() > deadline_s:
                if late := sorted(self.context.topology.starting_agents):
                    log.warning(
                        LogEvent.AGENT_STARTS_LATE,
                        agents=late,
                        meaning=f"these agents have not started to read within {SET_UP_S_MAX:.0f} "
                        "s, so the worker continues without the further topics that they may open",
                        action="load models and data in App(lifespan=...)",
                    )
                return False
            await asyncio.sleep(POLL_S)
        return True

    def _count_blocked_poll(self) -> bool:
        """Inspect the set-ups, and return whether they have waited for other code long enough."""
        self._blocked_polls += all(
            map(self.inspector.is_blocked, sorted(self.context.topology.starting_agents))
        )
        return self._blocked_polls >= BLOCKED_POLLS_MAX

    def _find_other_readers(self, name: str) -> set[str]:
        agents: Any = self.context.app.agents
        names, others = find_names(agents[name].fun), {*agents} - {name}
        if "stream" not in names:
            return set()
        if "topic" in names:  # app.topic(...).stream() can open any topic.
            return others
        named = find_reachable_objects(agents[name].fun, ())
        topics = {topic for each in named if isinstance(each, TopicT) for topic in each.topics}
        return {each for each in others if topics & {*get_topic_names(agents[each].channel)}}

    def _update_held_agents(self) -> bool:
        """Pause the agents that wait for a set-up now. Return whether all set-ups have finished."""
        for name in self._held_readers.keys() - self.context.topology.starting_agents:
            del self._held_readers[name]
        merges = map(self._get_merge, self.context.topology.awaited_agents)
        self._held_peers = {each.agent for merge in merges for each in merge}
        self.set_paused_agents(self.paused_by_operator)
        return not self._held_readers

    def _has_opened_topics(self) -> bool:
        counts, membership = self.context.topology.partition_counts, self.membership
        return (
            all(topics <= counts.keys() for topics in self.context.topology.awaited_agents.values())
            and not membership.is_takeover_pending
            and not find_missing_partitions(membership.assigned, counts)
        )
