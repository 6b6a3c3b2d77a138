"""The interface through which the engine handles tables and aggregates alike."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from onceflow.engine.stores.changelog_flush import EpochChangeSource
from onceflow.engine.topology.table_declaration import TableDeclaration

if TYPE_CHECKING:
    from onceflow.engine.stores.window_expiry import ExpiringPartition
    from onceflow.state.restore import StoreKeyLayout
    from onceflow.state.task_store import TaskStore
    from onceflow.state.ttl_index import TtlIndexLayout


class StateSource(TableDeclaration, EpochChangeSource, Protocol):
    """A table or aggregate, like a ``StateStore`` of Kafka Streams.

    A partition is opened after its restore. Each epoch then ends with `seal` and `on_commit`, or
    with `on_abort`.
    """

    @property
    def layout(self) -> StoreKeyLayout: ...

    @property
    def ttl_index_layout(self) -> TtlIndexLayout | None:
        """The layout of the TTL index that the store must maintain; None without a TTL."""
        ...

    @property
    def parts(self) -> Mapping[int, ExpiringPartition]:
        """The partitions that are open on this worker, by number."""
        ...

    def open_part(self, number: int, store: TaskStore) -> object: ...

    def close_part(self, number: int) -> None: ...

    def is_dirty(self) -> bool: ...

    def on_commit(self) -> None: ...

    def on_abort(self) -> None: ...
