"""Shows uncommitted entries on top of a state store, for the reads of interactive queries."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from heapq import merge

from onceflow.engine.execution.uncommitted_writes import UncommittedRows
from onceflow.state.task_store import TaskStore


@dataclass(frozen=True, slots=True)
class StoreOverlay:
    """Has the reading methods of `TaskStore`, for the one table to which ``rows`` belong."""

    store: TaskStore
    rows: UncommittedRows

    def get(self, table: str, key: bytes) -> bytes | None:
        return self.rows[key] if key in self.rows else self.store.get(table, key)

    def scan(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        rows, first = self.rows, start or b""
        written = [
            (key, row)
            for key, row in rows.items()
            if row is not None and first <= key and (stop is None or key < stop)
        ]
        stored = (each for each in self.store.scan(table, start, stop) if each[0] not in rows)
        return merge(sorted(written), stored)

    def scan_keys(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[bytes]:
        return (key for key, _ in self.scan(table, start, stop))

    def first_key(self, table: str, start: bytes | None = None) -> bytes | None:
        return next(self.scan_keys(table, start), None)
