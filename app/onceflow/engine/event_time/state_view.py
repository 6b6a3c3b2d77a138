"""The interface through which event-time processing sees an application's state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from onceflow.engine.stores.expiry import Clocked
    from onceflow.engine.stores.stored_table import StoredTable


class StateView(Protocol):
    """Lists tables and aggregates; implemented by `tables.state_registry.StateRegistry`."""

    @property
    def aggregates(self) -> Sequence[Clocked]:
        """The columnar aggregates."""
        ...

    def tables(self) -> list[StoredTable]:
        """Return the tables."""
        ...

    def sources(self) -> Sequence[Clocked]:
        """Return the tables, then the aggregates."""
        ...
