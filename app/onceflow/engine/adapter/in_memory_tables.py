"""Backs an application's tables with memory, for `Agent.test_context`."""

from __future__ import annotations

from collections.abc import Iterator

from faust.types import AppT

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.record_size import RecordSizeLimit


class EmptyStateStoreStub:
    """A state store without entries, which backs in-memory tables in unit tests."""

    version = 0

    def get(self, table: str, key: bytes) -> None:
        """Return None, because the store is empty."""

    def first_key(self, table: str) -> None:
        """Return None, because the store is empty."""

    def last_key(self, table: str, limit: bytes | None = None) -> None:
        """Return None, because the store is empty."""

    def scan(self, *_: object) -> Iterator[tuple[bytes, bytes]]:
        """Return an empty iterator."""
        return iter(())

    def scan_keys(self, *_: object) -> Iterator[bytes]:
        """Return an empty iterator."""
        return iter(())


def open_in_memory_tables(app: AppT) -> None:
    """Give each of the app's tables an empty in-memory partition, for unit tests.

    Do nothing if the app's worker is running in this process.
    """
    runtime = get_runtime(app)
    if not runtime.inbox.is_running:
        for table in runtime.state_registry.list_tables():
            table.test_partition = table.test_partition or table.open_part(0, EmptyStateStoreStub())
            table.test_partition.size_limit = RecordSizeLimit(table.name, {}, is_enforced=False)
            table.test_partition.result_size_checks = ()
            table.placement = None  # The one partition has all entries.
