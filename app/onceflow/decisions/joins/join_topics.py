"""What the watermarks of a table-table join's internal topics wait for.

A result can be as old as the change that causes it. So each topic waits for all that may change the
joined tables, and for the topics that a change passes first.
"""

from __future__ import annotations

from typing import NamedTuple

from onceflow.decisions.dataflow import Dataflow


class JoinTopics(NamedTuple):
    """A table-table join's place in the dataflow graph.

    Fields:
        steps: the topics of its subscriptions and responses, if any, and then that of its results.
        inputs: the input topics of its tables that are known before the agents start.
        written_tables: the joined tables that follow no topic.
    """

    steps: tuple[str, ...]
    inputs: frozenset[str]
    written_tables: frozenset[str]

    def map_sources(self, flow: Dataflow | None = None) -> dict[str, set[str]]:
        """Map each step to its sources. ``flow`` adds those of repartitions and callbacks."""
        inputs = {*self.inputs}
        if flow is not None:
            feeds = set[str]().union(*map(flow.get_known_feeds, self.written_tables))
            inputs.update(e for e in feeds if flow.find_upstream_topics([e]).isdisjoint(self.steps))
        return {each: inputs.union(self.steps[:n]) for n, each in enumerate(self.steps)}
