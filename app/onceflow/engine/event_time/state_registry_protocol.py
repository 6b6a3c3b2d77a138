"""The interface through which event-time processing sees an application's state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.stores.window_expiry import EventTimeTable


class EventTimeStateView(Protocol):
    """Lists tables and aggregates; implemented by `StatefulOperatorRegistry`."""

    @property
    def aggregates(self) -> Sequence[EventTimeTable]:
        """The columnar aggregates."""
        ...

    def list_tables(self) -> list[StoredTable]:
        """Return the tables."""
        ...

    def list_state_sources(self) -> Sequence[EventTimeTable]:
        """Return all tables, followed by all columnar aggregates."""
        ...
