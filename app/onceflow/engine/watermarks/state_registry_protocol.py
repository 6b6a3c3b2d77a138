"""Defines an interface for listing an app's tables and aggregates.

The modules that handle event time use this interface.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Protocol

from onceflow.engine.stores.state_source import StateSource

if TYPE_CHECKING:
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.ids import Partition


class UnsentResponses(Protocol):
    """The responses of a foreign-key join that one partition leaves to later transactions."""

    def limit_watermark_ms(self, watermark_ms: int) -> int:
        """Lower a new watermark of the partition's subscriptions to the oldest such response."""
        ...


class EventTimeStateView(Protocol):
    """An interface for listing an application's tables and windowed aggregates.

    `StatefulOperatorRegistry` implements it.
    """

    @property
    def aggregates(self) -> Sequence[StateSource]:
        """The application's windowed aggregates, as declared with ``app.windowed_aggregate()``."""
        ...

    @property
    def table_joins(self) -> Collection[object]:
        """The application's table-table joins."""
        ...

    def find_unsent_responses(self, partition: Partition) -> UnsentResponses | None:
        """Return what a partition of a foreign-key join's subscriptions has yet to send."""
        ...

    def list_tables(self) -> list[StoredTable]:
        """Return the tables."""
        ...

    def list_state_sources(self) -> Sequence[StateSource]:
        """Return all of the application's tables, followed by its windowed aggregates."""
        ...
