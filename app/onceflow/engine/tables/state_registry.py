"""Lists the tables, aggregates and table joins that an application has declared."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, cast

from onceflow.engine.joins.table_join import JoinRegistry
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.tables.aggregate import AggregateRegistry, WindowedAggregate

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.stores.stored_table import StoredTable


class StateRegistry:
    """The stateful operators of one application.

    Lower layers use it through `topology.dataflow_graph.DeclaredState` and
    `event_time.state_view.StateView`.

    Attributes:
        aggregates: the columnar aggregates, in the order of their declaration.
        table_joins: the table-table joins, in the order of their declaration.
    """

    def __init__(self, app: AppT) -> None:
        self._app = app
        self.aggregates = AggregateRegistry()
        self.table_joins = JoinRegistry()

    def tables(self) -> list[StoredTable]:
        """Return the tables, which Faust registers with the app."""
        return list(cast("Iterable[StoredTable]", self._app.tables.values()))

    def sources(self) -> list[StoredTable | WindowedAggregate]:
        """Return all state that has a changelog: the tables, then the aggregates."""
        return [*self.tables(), *self.aggregates]

    def changelog_topics(self) -> list[str]:
        """Return the names of the changelog topics of all tables and aggregates."""
        return [str(source.changelog_topic_name) for source in self.sources()]

    @property
    def followed(self) -> frozenset[str]:
        """The topics from which tables are materialized."""
        return frozenset[str]().union(*(each.followed for each in self.tables()))

    def names_with_backlog(self, excluded: Container[str]) -> list[str]:
        """Return the tables and joins that the next epoch changes even without new input."""
        expiring = [
            table.name
            for table in self.tables()
            if table.name not in excluded
            and table.kind.clock is Clock.PARTITION
            and any(part.expiry.backlog for part in table.parts.values())
        ]
        joins = (each for each in self.table_joins if each.name not in excluded)
        return expiring + [each.name for each in joins if each.is_busy()]
