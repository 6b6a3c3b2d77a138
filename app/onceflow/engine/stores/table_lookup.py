"""Implements ``await table.lookup(key)``, which queries state on any worker.

Web views, timers and background tasks can call it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, Protocol, cast

import faust
from faust.types import AppT

from onceflow.engine.api_types import ConsistencyLevel, Instant, K, MaybeNone, V, V_co
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.execution.cross_thread_calls import WorkerEventLoop
from onceflow.engine.execution.record_event import AheadEvent, current_record
from onceflow.engine.execution.uncommitted_writes import SpeculativeLookups
from onceflow.errors import OutsideRecord


class FoundRow(NamedTuple, Generic[V_co]):
    """One entry in the result of `Table.lookup`.

    Attributes:
        value: The decoded value. For a set table, it is one member of the set.
        window: The start and end of the window in seconds since the Unix epoch, or None if the
            table has no windows.
        partition: The partition that holds the entry.
    """

    value: V_co
    window: tuple[float, float] | None
    partition: int


@dataclass(frozen=True, slots=True)
class Found(Generic[V_co]):
    """The result of `Table.lookup`. It is false if the key has no entry.

    Attributes:
        rows: The key's entries as `FoundRow` objects. A key has several entries if it has several
            windows or set members, or if several partitions hold the key.
        after: The input offsets that the result reflects. Pass this string to the next query to get
            a result that is at least as recent (monotonic reads).
        value: The value of the first entry, or None if there is no entry. In a windowed table, only
            the windows count that contain the time in `window=`, or else the current time.
    """

    rows: tuple[FoundRow[V_co], ...]
    after: str
    value: V_co | MaybeNone = None

    def __bool__(self) -> bool:
        return bool(self.rows)


class LookupRequest(NamedTuple):
    """The arguments of a `lookup` call."""

    key: Any
    read: str
    window: Any
    at: Any
    after: str
    wait_s: float
    speculation: SpeculativeLookups | None
    calling_agent: str


@dataclass(eq=False)
class LookupClient:
    """Runs interactive queries on the engine's event loop, from any thread.

    Attributes:
        loop: the engine's event loop.
        look_up: answers a query for a table or aggregate.
    """

    loop: WorkerEventLoop
    look_up: Callable[[Any, LookupRequest], Awaitable[Found]]

    async def fetch(self, source: LookupMixin, request: LookupRequest) -> Found:
        """Run an interactive query on a table or aggregate, and return the matching entries."""
        if self.loop.is_other_thread:
            return await self.loop.run(self.look_up, source, request)
        return await self.look_up(source, request)


class _QueryableTable(Protocol):
    """The attributes that a table or aggregate must have in order to use `LookupMixin`."""

    name: str
    app: AppT


class WindowWrapperLookupMixin:
    """Makes `lookup` available on a windowed table, which is a wrapper around a table."""

    table: Any

    @property
    def lookup(self) -> Callable[..., Awaitable[Found]]:
        """The underlying table's method for interactive queries, `LookupMixin.lookup`."""
        return self.table.lookup


class LookupMixin(Generic[K, V]):
    """Adds `lookup` to tables and aggregates."""

    async def lookup(
        self,
        key: K,
        *,
        read: ConsistencyLevel = "weak",
        window: Instant | None = None,
        at: Instant | None = None,
        after: str = "",
        wait: float = 2.0,
    ) -> Found[V]:
        """Run an interactive query: read the committed state of a key from the worker that has it.

        Call this from web views, tasks, `@app.timer` functions or `ahead=` functions. Queries that
        reach other workers need the setting `http_state_token_file`. In an `ahead=` function with
        `in_order="key"`, the result includes the uncommitted updates of the key's earlier records.

        Args:
            key: The key, in the form in which agents use it.
            read: The consistency level. `"weak"` reads committed state from the last known owner of
                the partition. `"strong"` is linearizable per key. `"eventual"` accepts any copy,
                which may be stale.
            window: Restricts the result to windows that contain this time, given in seconds since
                the Unix epoch or as a `datetime`. Without it, `Found.rows` has all windows, and
                `Found.value` is that of the current time.
            at: For a versioned table, the time whose value is wanted, in the same form.
            after: Input records that must be committed before the query is answered
                (read-your-writes): comma-separated `topic:partition:offset` positions, or the
                `Found.after` of an earlier query.
            wait: The timeout in seconds, at most 30.

        Returns:
            A `Found` object.

        Raises:
            OutsideRecord: The method was called in an agent, where reprocessing a record could give
                a different result.
            Unanswered: The query failed or timed out. The exception's `status` is the HTTP status
                code that the state query API would return.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            spent = app.Table("spent", default=int)


            async def balance(customer):
                found = await spent.lookup(customer, read="strong")
                return found.value if found else 0
            ```
        """
        source = cast("_QueryableTable", self)
        if current_record() is not None:
            raise OutsideRecord(
                f"{source.name}.lookup() was called while processing a record. Interactive queries "
                "read outside the transaction, so reprocessing the record could give a different "
                f"result. The current transaction was not committed. Use {source.name}[key], or a "
                "GlobalTable."
            )
        speculation = None
        calling_agent = ""
        if isinstance(event := faust.current_event(), AheadEvent):
            event.looked_up_tables[source.name] = getattr(self, "writing_topics", frozenset[str]())
            speculation = event.speculation
            calling_agent = event.agent
        client = get_component_registry(source.app)[LookupClient]
        request = LookupRequest(key, read, window, at, after, wait, speculation, calling_agent)
        return await client.fetch(self, request)
