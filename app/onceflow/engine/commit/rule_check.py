"""Makes workers agree on a table's placement rule before a commit relies on it.

A worker that has narrowed a rule compares it with the others through the `WorkerExchange`. A rule
can only shrink, so this happens a few times in the life of a table.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_exchange import WorkerExchange
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.placement_rules import PlacementRules
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry


@dataclass(eq=False)
class RuleCheck:
    """Publishes this worker's narrowings of `PlacementRules`, and reads those of the others."""

    context: WorkerContext
    state: StatefulOperatorRegistry
    rules: PlacementRules

    @property
    def is_due(self) -> bool:
        """Whether a rule has been narrowed for a table of which other workers have partitions."""
        if not (news := self.rules.unconfirmed):
            return False
        tables = {table for table, _ in news}
        return any(
            each.name in tables and len(each.parts) < each.partition_count
            for each in self.state.list_state_sources()
        )

    async def check(self, exchange: WorkerExchange) -> None:
        if not exchange.is_available or self.context.diagnostics.build_error() is not None:
            return
        news = dict(self.rules.unconfirmed)
        await exchange.publish(kinds.KEY_RULE.encode(*each) for each in news.items())
        self.rules.merge(await exchange.read())
        for source in self.state.list_state_sources():
            if source.placement is not None:
                source.placement.load_rules()
        if self.context.diagnostics.build_error() is not None:
            # Nothing will rely on these, and they must not refuse the corrected program.
            await exchange.publish(kinds.KEY_RULE.encode(key, None) for key in news)
