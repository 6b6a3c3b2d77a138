"""Lists the tables, aggregates and table joins that an application has declared."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, Any, cast

from onceflow.engine.joins.foreign_key_join import ForeignKeyJoin, ForeignKeySubscriberPartition
from onceflow.engine.joins.table_join import JoinRegistry
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.expiring_chains import (
    move_chains_to_watermark,
    move_pattern_readers_to_watermark,
)
from onceflow.engine.tables.windowed_aggregate import AggregateRegistry, WindowedAggregate
from onceflow.ids import Partition

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.stores.table_base import StoredTable


class StatefulOperatorRegistry:
    """Lists the tables, aggregates and table joins that one application has declared.

    Lower layers use it through `topology.dataflow_graph.TableAndAggregateProvider` and
    `watermarks.state_registry_protocol.EventTimeStateView`.

    Attributes:
        aggregates: the columnar aggregates, in the order of their declaration.
        table_joins: the table-table joins, in the order of their declaration.
    """

    def __init__(self, app: AppT) -> None:
        self._app = app
        self.aggregates = AggregateRegistry()
        self.table_joins = JoinRegistry()

    def declare_hidden_state(self) -> None:
        """Declare the internal tables that agents need, for example for ``deduplicate()``.

        These tables, and chains of windows, are found by inspecting the agents' code. So the whole
        app must be imported first.
        """
        for agent in [*self._app.agents.values()]:
            cast("Any", agent).declare_hidden_state()
        move_pattern_readers_to_watermark(self._app, self.list_state_sources())
        move_chains_to_watermark(self.list_state_sources())

    def list_tables(self) -> list[StoredTable]:
        """Return the application's tables, from Faust's registry ``app.tables``."""
        return list(cast("Iterable[StoredTable]", self._app.tables.values()))

    def list_state_sources(self) -> list[StoredTable | WindowedAggregate]:
        """Return all state that has a changelog: the tables, then the aggregates."""
        return [*self.list_tables(), *self.aggregates]

    def list_changelog_topics(self) -> list[str]:
        """Return the names of the changelog topics of all tables and aggregates."""
        return [str(source.changelog_topic_name) for source in self.list_state_sources()]

    @property
    def materialized_topics(self) -> frozenset[str]:
        """The topics from which tables are materialized."""
        return frozenset[str]().union(*(each.materialized_topics for each in self.list_tables()))

    @property
    def has_windows(self) -> bool:
        """Whether the time of a record selects a window, even one that no watermark closes."""
        return bool(self.aggregates) or any(each.windows for each in self.list_tables())

    @property
    def has_expiring_windows(self) -> bool:
        """Whether any windows have ``expires=``, which follows the newest record of any input."""
        return any(each.spec.expires_ms is not None for each in self.aggregates) or any(
            each.kind.time_source is ExpiryTimeSource.PARTITION for each in self.list_tables()
        )

    def find_unsent_responses(self, partition: Partition) -> ForeignKeySubscriberPartition | None:
        """Return the subscribers of a subscription topic's partition, if some await a response."""
        for join in self.table_joins:
            if (
                isinstance(join, ForeignKeyJoin)
                and partition.topic in join.subscription_topic.topics
            ):
                part = join.subscribers.parts.get(partition.number)
                return part if part is not None and part.is_behind else None
        return None

    def list_state_with_pending_work(self, excluded: Container[str]) -> list[str]:
        """Return the names of the tables and joins that have work left even without new input.

        For a table with ``expires=``, that work is deleting expired windows. For a table-table
        join, it is sending pending output. Names in ``excluded`` are left out.
        """
        expiring = [
            table.name
            for table in self.list_tables()
            if table.name not in excluded
            and table.kind.time_source is ExpiryTimeSource.PARTITION
            and any(part.expiry.backlog for part in table.parts.values())
        ]
        joins = (each for each in self.table_joins if each.name not in excluded)
        return expiring + [each.name for each in joins if each.has_pending_output()]
