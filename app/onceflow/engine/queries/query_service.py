"""Serves interactive queries from this worker's stores, or forwards them to another worker.

`decisions.query_routing` decides which worker may respond. That module also explains why a
query with strong consistency sees every earlier commit.

Everything here runs on the worker's event loop, which owns the stores. A long scan yields
to the event loop every millisecond.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.query_routing import (
    PartitionAvailability,
    PartitionOwnershipStatus,
    QueryRoutingAction,
    ReadConsistency,
    choose_query_action,
    evaluate_partition_ownership,
    list_partitions_left_to_query,
)
from onceflow.engine.clients.offset_backup import QueryRoutingDirectory, WorkerEndpoint
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.event_time.ttl_cutoff import compute_ttl_cutoff_ms, get_ttl_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.queries.commit_marker_reader import CommitMarkerReader
from onceflow.engine.queries.indirect_effects import IndirectEffects
from onceflow.engine.queries.query_keys import (
    build_row_filter,
    extend_filter_to_equal_keys,
    get_key_encodings,
    get_key_partition,
    parse_start_key,
)
from onceflow.engine.queries.query_positions import QueryPositions
from onceflow.engine.queries.query_responses import (
    ResponseJson,
    build_response,
    build_value_response,
    to_client_error,
)
from onceflow.engine.tables.interactive_query_reads import (
    FormattedRow,
    RowPage,
    StoredTablePartition,
    read_page_of_rows,
    read_single_value,
)
from onceflow.engine.tables.row_decoders import (
    RowDecoder,
    TableRowDecoder,
    VersionedRowDecoder,
    create_row_decoder,
    hide_expired_entries,
    make_decoder_return_hex_values,
)
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unanswered
from onceflow.http.query_api import QueryClient, StateQuery
from onceflow.http.query_thread_bridge import PendingQuery
from onceflow.ids import LEADER_SUFFIX, CommitEpoch, Incarnation, Partition, TaskId
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import STATE_OWNER_CHECK_S, STATE_WAIT_S_MAX
from onceflow.public_names import get_public_name

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.epoch_driver import EpochDriver
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.stores.global_table_replica import GlobalReplicaManager
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.state.task_store import TaskStore

_DIRECTORY_RELOAD_S = 0.2
"""The minimum number of seconds between two reloads of the other workers' addresses.

They are reloaded when a query must be forwarded to a worker whose address is unknown.
"""


class QueryTarget(NamedTuple):
    """A queried table or aggregate, with its cached partition count and row layout."""

    source: Any
    name: str
    partition_count: int
    shape: RowDecoder


@dataclass(eq=False, kw_only=True)
class QueryService(EpochListener):
    """Serves the interactive queries that this worker receives."""

    context: WorkerContext
    graph: DataflowGraph
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    offset_backup: OffsetBackup
    inbox: CommitEventInbox
    replicas: GlobalReplicaManager
    tasks: TaskManager
    membership: GroupMembership
    get_epochs: Callable[[], EpochDriver]

    def __post_init__(self) -> None:
        self.stable = CommitMarkerReader(self.clients, OffsetReadConsistency.PROVEN)
        self._latest = CommitMarkerReader(self.clients, OffsetReadConsistency.LATEST)
        effects = IndirectEffects(
            context=self.context,
            graph=self.graph,
            state=self.state_registry,
            clients=self.clients,
            inbox=self.inbox,
            latest=self._latest,
            wait_for_epoch_end=self._wait_for_epoch_end,
        )
        self._positions = QueryPositions(
            effects=effects,
            context=self.context,
            clients=self.clients,
            offset_backup=self.offset_backup,
            inbox=self.inbox,
            latest=self._latest,
            wait_for_epoch_end=self._wait_for_epoch_end,
        )
        self._owners: dict[TaskId, Incarnation] = {}
        self.directory = QueryRoutingDirectory({}, frozenset())
        self.workers: QueryClient | None = None
        """The client for other workers; None unless a setting enables queries."""
        self._epoch_ended: asyncio.Future[None] | None = None
        self._directory_read_s = float("-inf")
        self._targets: dict[str, QueryTarget] = {}
        """A cache of the queried tables by name. It is cleared at every commit or abort."""
        self._after: dict[TaskStore, str] = {}
        """Caches each store's committed input offsets, in the format of a query's ``after=``.

        The cache is cleared at every commit or abort.
        """
        self._owner_searches: dict[TaskId, asyncio.Task[None]] = {}
        """Maps each reassigned stream task to the asyncio task that searches for its new owner."""
        self._running_queries: set[asyncio.Task[ResponseJson]] = set()

    def on_commit(self, ended: EpochEnded) -> None:
        """Clear the query caches, and wake the queries that wait for a commit.

        This method also notifies the offset backup that its pending metadata records are now
        committed. Otherwise later transactions would write those records again.
        """
        self.offset_backup.store.mark_committed()
        self._positions.on_commit(ended)
        self.on_abort(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        """Clear the caches, and wake the queries that are waiting for a transaction to end.

        The worker may have lost partitions, so those queries must not keep waiting for a commit.
        """
        del ended
        self._targets.clear()
        self._after.clear()
        waited_for, self._epoch_ended = self._epoch_ended, None
        if waited_for is not None and not waited_for.done():
            waited_for.set_result(None)

    async def stop(self) -> None:
        """Close the connections to other workers."""
        for seeking in self._owner_searches.values():
            seeking.cancel()
        if self.workers is not None:
            await self.workers.close()

    async def _wait_for_epoch_end(self, until_s: float) -> bool:
        """Wait for the next commit or abort, but at most for `STATE_OWNER_CHECK_S`.

        Return False without waiting if the deadline ``until_s`` has passed. Otherwise return True.
        """
        left_s = until_s - env.monotonic()
        if left_s <= 0:
            return False
        if self._epoch_ended is None:
            self._epoch_ended = asyncio.get_running_loop().create_future()
        await asyncio.wait({self._epoch_ended}, timeout=min(left_s, STATE_OWNER_CHECK_S))
        return True

    # -- queries --

    @property
    def is_ready(self) -> bool:
        """Whether the worker is running and knows its topics."""
        is_running = self.inbox.is_running and self.context.ended is None
        return is_running and bool(self.context.topology.partition_counts)

    async def execute(self, query: StateQuery) -> ResponseJson:
        """Execute a query from a client, or one that another worker forwarded."""
        until_s = env.monotonic() + query.wait_s
        if not self.is_ready:
            raise Unanswered(503, str(self.context.ended or "The worker is starting."))
        target = self.resolve_queried_table(query.table)
        self._validate_query(target, query)
        try:
            if self._positions.is_inconclusive(query):
                return await self._query_as_strong_read(target, query, until_s)
            return await self._dispatch_query(target, query, until_s)
        except Unanswered:
            raise
        except OnceflowError as error:
            raise to_client_error(error) from error

    async def _query_as_strong_read(
        self, target: QueryTarget, query: StateQuery, until_s: float
    ) -> ResponseJson:
        """Execute a query whose position is inconclusive; see `query_positions`."""
        if not await self._positions.wait_until_committed(query, until_s):
            raise Unanswered(503, "The records in after= are not committed yet.")
        strong = query._replace(after=(), read=ReadConsistency.STRONG)
        return await self._dispatch_query(target, strong, until_s) | {"read": query.read}

    def handle_http_query(self, pending: PendingQuery) -> None:
        """Answer an interactive query that the HTTP thread has passed to the event loop."""
        try:
            # Try a synchronous read first. On a busy worker, starting a task takes several times as
            # long.
            found = (
                self._read_local_value(pending.query)
                if pending.query.read is ReadConsistency.WEAK
                else None
            )
        except OnceflowError as error:
            pending.respond(to_client_error(error))
            return
        if found is not None:
            pending.respond(found)
            return
        task = asyncio.create_task(self.execute(pending.query))
        self._running_queries.add(task)
        task.add_done_callback(self._running_queries.discard)
        task.add_done_callback(partial(_on_query_done, pending))

    def _read_local_value(self, query: StateQuery) -> ResponseJson | None:
        """Return the response to a single-key query from this worker's store (the fast path).

        None means that the caller must use the general path.
        """
        if not self.is_ready or not query.is_simple_lookup:
            return None
        target = self.resolve_queried_table(query.table)
        count = target.partition_count
        task = TaskId(count, get_key_partition(target.shape, query, count))
        store = self.tasks.get_store(task)
        committed = self.inbox.machine.committed_offsets
        if (
            store is None
            or not target.shape.has_one_value_per_key
            or not self.is_partition_local(target, task.number)
            or self.is_scattered(target.name)
            or any(committed.get(Partition(*at[:2]), 0) <= at.offset for at in query.after)
            or self._positions.is_inconclusive(query)
            or self._positions.is_indirect(query)
        ):
            return None
        copy = StoredTablePartition(store, target.name)
        shape = self._select_decoder(target, query, task.number)
        seen = copy.with_uncommitted((query.uncommitted or {}).get(task.number))
        row = read_single_value(seen, shape, get_key_encodings(query))
        if row is None:
            return None
        as_of = self.build_freshness_info(copy, task, is_here=True)
        return build_value_response(query, row[1], task.number, as_of)

    def _select_decoder(self, target: QueryTarget, query: StateQuery, number: int) -> RowDecoder:
        """Return the decoder with which a query reads this worker's table partition ``number``.

        The decoder skips entries whose TTL has expired.
        """
        cutoff_ms = compute_ttl_cutoff_ms(self.tasks.watermarks, target.source, number)
        shape = hide_expired_entries(target.shape, cutoff_ms)
        return make_decoder_return_hex_values(shape) if query.is_encoded else shape

    async def _dispatch_query(
        self, target: QueryTarget, query: StateQuery, until_s: float
    ) -> ResponseJson:
        if query.is_simple_lookup and target.shape.has_one_value_per_key:
            count = target.partition_count
            task = TaskId(count, get_key_partition(target.shape, query, count))
            is_proven = query.read is ReadConsistency.WEAK or await self._verify_task_ownership(
                task, until_s
            )
            found = self._read_local_value(query) if is_proven else None
            if found is not None:
                return found
        if query.owner:
            return {"parts": await self._query_partitions(target, query, query.partitions, until_s)}
        if query.key is None or query.next or query.partitions:
            return await self._query_page(target, query, until_s)
        parts = await self._query_key(target, query, until_s)
        return build_response(target.shape, query, parts)

    @property
    def can_serve_strong_reads(self) -> bool:
        """Whether this worker can serve strongly consistent reads.

        Such reads need the app's offset backup topic to be enabled.
        """
        return self.offset_backup.is_enabled

    def resolve_queried_table(self, table: str) -> QueryTarget:
        found = self._targets.get(table)
        if found is not None:
            return found
        for source in self.state_registry.list_state_sources():
            if source.name == table:
                found = QueryTarget(
                    source, table, source.partition_count, create_row_decoder(source)
                )
                self._targets[table] = found
                return found
        raise Unanswered(404, "The application has no such table.")

    def _validate_query(self, target: QueryTarget, query: StateQuery) -> None:
        """Raise `Unanswered` if this worker cannot serve the query and a retry would not help."""
        if query.owner not in {"", self.context.incarnation}:
            raise Unanswered(421, "The query was addressed to a worker instance that has stopped.")
        is_versioned = isinstance(target.shape, VersionedRowDecoder)
        if query.at_ms is not None and (not is_versioned or query.key is None):
            raise Unanswered(400, "at= requires a key and a versioned table (history=).")
        self._positions.check_topics(query)
        if query.after and query.read is ReadConsistency.EVENTUAL:
            raise Unanswered(
                400,
                "after= requires read=weak or read=strong, because an eventual read may use a "
                "stale copy.",
            )
        if query.read is ReadConsistency.STRONG and not self.can_serve_strong_reads:
            raise Unanswered(
                501,
                "read=strong requires the offset backup topic, which is unavailable. See the event "
                "positions_not_kept in the worker's log for the reason.",
            )
        if any(number >= target.partition_count for number in query.partitions):
            raise Unanswered(
                400,
                "The partition does not exist. The table's partition count is "
                f"{target.partition_count}.",
            )

    async def _query_key(
        self, target: QueryTarget, query: StateQuery, until_s: float
    ) -> list[ResponseJson]:
        """Query a key in the partition that it hashes to, and in the others if necessary.

        An entry is stored in the partition of the input record that wrote it, which can be any
        partition. So the others are queried if the first has no entry for the key, or if the
        table is known to have entries outside their key's partition.
        """
        count = target.partition_count
        first = get_key_partition(target.shape, query, count)
        parts = await self._query_partitions(target, query, [first], until_s)
        further = list_partitions_left_to_query(
            first,
            range(count),
            has_rows=bool(parts[0]["rows"]),
            is_scattered=self.is_scattered(target.name),
        )
        return parts + (
            await self._query_partitions(target, query, further, until_s) if further else []
        )

    def is_scattered(self, table: str) -> bool:
        """Return whether ``table`` is known to have a key in an unexpected partition.

        A key is expected in the partition that its hash selects. If the result is True, a query
        may have to search the other partitions too.
        """
        return table in self.directory.scattered or table in self.tasks.scattered

    async def _query_page(
        self, target: QueryTarget, query: StateQuery, until_s: float
    ) -> ResponseJson:
        """Return a page of rows, reading the partitions in order up to the limit."""
        numbers = list(query.partitions or range(target.partition_count))
        start = ""
        if query.next:
            number, _, start = query.next.partition(".")
            if not number.isdigit() or int(number) not in numbers:
                raise Unanswered(
                    400, "next= is invalid. Pass the value from the previous response."
                )
            numbers = numbers[numbers.index(int(number)) :]
        parts: list[ResponseJson] = []
        left, following = query.limit, None
        for number in numbers:
            if left <= 0:
                following = f"{number}."
                break
            page_query = query._replace(next=start, limit=left)
            [part] = await self._query_partitions(target, page_query, [number], until_s)
            parts.append(part)
            left, start = left - len(part["rows"]), ""
            if part["next"] is not None:
                following = f"{number}.{part['next']}"
                break
        return {
            "table": query.table,
            "rows": [row for part in parts for row in part["rows"]],
            "next": following,
            "as_of": [part["as_of"] for part in parts],
            "read": query.read,
        }

    # -- partitions --

    async def _query_partitions(
        self, target: QueryTarget, query: StateQuery, numbers: Collection[int], until_s: float
    ) -> list[ResponseJson]:
        """Query the worker that owns each of the table partitions ``numbers``.

        Return the responses in the order of ``numbers``. Partitions without a response are retried
        until the deadline ``until_s``.
        """
        if len(numbers) == 1 and self.is_partition_local(target, *numbers):
            part = await self._query_local_store(target, query, *numbers, until_s=until_s)
            if part is not None:
                return [part]
        found: dict[int, ResponseJson] = {}
        while left := [number for number in numbers if number not in found]:
            if query.owner or await self._wait_for_owners(target, query.read, left, until_s):
                found |= await self._query_known_owners(target, query, left, until_s)
            if len(found) < len(numbers) and not await self._wait_for_epoch_end(until_s):
                raise Unanswered(
                    503,
                    "The partition is being reassigned, its records are not committed yet, or the "
                    "address of its owner is unknown.",
                )
        return [found[number] for number in numbers]

    async def _query_known_owners(
        self, target: QueryTarget, query: StateQuery, numbers: list[int], until_s: float
    ) -> dict[int, ResponseJson]:
        """Query the partitions whose owning workers are known, and return results by partition.

        For each remote partition that gave no result, start a background search for its owner.
        """
        here, remote = await self._route_partitions(target, query, numbers)
        local = [self._query_local_store(target, query, number, until_s) for number in here]
        passed = [
            self._forward_query(target, query, owner, of_owner, until_s)
            for owner, of_owner in remote.items()
        ]
        own, others = await asyncio.gather(asyncio.gather(*local), asyncio.gather(*passed))
        parts = [part for part in (*own, *chain.from_iterable(others)) if part is not None]
        found = {part["partition"]: part for part in parts}
        for number in numbers:
            task = TaskId(target.partition_count, number)
            if not (
                number in found
                or task in self._owner_searches
                or self.is_partition_local(target, number)
            ):
                self._owner_searches[task] = asyncio.create_task(self._search_owner(target, number))
        return found

    async def _search_owner(self, target: QueryTarget, number: int) -> None:
        """Find the new owner of a reassigned partition, by querying until a worker responds.

        All queries that wait for the partition share this search.
        """
        until_s = env.monotonic() + STATE_WAIT_S_MAX
        probe = StateQuery(target.name, limit=1)
        try:
            while not await self._query_known_owners(target, probe, [number], until_s):
                if not await self._wait_for_epoch_end(until_s):
                    return
        except OnceflowError:
            pass  # The waiting queries run now, and raise the same error.
        finally:
            del self._owner_searches[TaskId(target.partition_count, number)]

    async def _wait_for_owners(
        self, target: QueryTarget, read: ReadConsistency, numbers: list[int], until_s: float
    ) -> bool:
        """Wait until the background searches for the new owners of some partitions have ended.

        When a query gets no result for a remote partition, a background task searches for the
        partition's owner. This method waits for the running searches of the partitions in
        ``numbers``, except for partitions that can be read locally.

        Return False if the deadline ``until_s`` passes first, and True otherwise.
        """
        tasks = [
            TaskId(target.partition_count, n)
            for n in numbers
            if not self._get_readable_store(target, n, read)
        ]
        sought = [self._owner_searches[task] for task in tasks if task in self._owner_searches]
        if not sought:
            return True
        _, left = await asyncio.wait(sought, timeout=max(0.0, until_s - env.monotonic()))
        return not left

    async def _route_partitions(
        self, target: QueryTarget, query: StateQuery, numbers: list[int]
    ) -> tuple[list[int], dict[Incarnation, list[int]]]:
        """Decide which worker answers the query for each partition.

        Return ``(partitions to answer locally, {owner: partitions to forward to it})``.
        """
        count = target.partition_count
        if not query.owner:
            remote = [n for n in numbers if self._get_readable_store(target, n, query.read) is None]
            await self._find_owners([TaskId(count, number) for number in remote])
        here: list[int] = []
        others: dict[Incarnation, list[int]] = defaultdict(list)
        for number in numbers:
            task = TaskId(count, number)
            ownership = PartitionAvailability(
                is_here=self.is_partition_local(target, number),
                has_copy=self._get_readable_store(target, number, query.read) is not None,
                has_owner=task in self._owners,
                was_passed_on=bool(query.owner),
            )
            action = choose_query_action(query.read, ownership)
            if action in {QueryRoutingAction.ANSWER, QueryRoutingAction.VERIFY_OWNERSHIP}:
                here.append(number)
            elif action is QueryRoutingAction.FORWARD:
                others[self._owners[task]].append(number)
            elif action is QueryRoutingAction.REJECT:
                raise Unanswered(421, "This worker does not own the partition.")
        return here, others

    def is_partition_local(self, target: QueryTarget, number: int) -> bool:
        """Return whether this worker owns a table partition and can answer queries for it.

        A newly assigned partition counts only after its takeover has committed. Before that, the
        worker has no committed offsets to report.
        """
        task = self.tasks.open.get(TaskId(target.partition_count, number))
        if task is None or number not in target.source.parts:
            return False
        if self.membership.failures.stores.has_damaged_store:  # The stores may lack a commit.
            return False
        inputs = task.partitions
        return inputs <= self.membership.assigned and self.inbox.machine.owns_partitions(inputs)

    def _get_readable_store(
        self, target: QueryTarget, number: int, read: ReadConsistency
    ) -> StoredTablePartition | None:
        """Return the local store from which a query may read a partition, or None.

        This worker may have a stale copy of a partition that it does not own. Only an eventually
        consistent read may use such a copy.
        """
        store = self.tasks.get_store(TaskId(target.partition_count, number))
        if store is not None and self.is_partition_local(target, number):
            return StoredTablePartition(store, target.name)
        # A stale copy has no watermark, so it could show expired entries.
        if read is ReadConsistency.EVENTUAL and get_ttl_ms(target.source) is None:
            replica = self.replicas.by_table.get(target.name)
            if replica is not None:
                return StoredTablePartition(replica.store, str(number))
            if store is not None:  # It is being restored.
                return StoredTablePartition(store, target.name)
        return None

    async def _query_local_store(
        self, target: QueryTarget, query: StateQuery, number: int, until_s: float
    ) -> ResponseJson | None:
        """Read a local partition; return None if this worker does not own it, or on timeout."""
        task = TaskId(target.partition_count, number)
        if not await self._positions.wait_until_committed(query, until_s):
            return None
        if query.read is ReadConsistency.STRONG and not await self._verify_task_ownership(
            task, until_s
        ):
            return None
        copy = self._get_readable_store(target, number, query.read)
        if copy is None:
            return None
        shape = self._select_decoder(target, query, number)
        seen = copy.with_uncommitted((query.uncommitted or {}).get(number))
        options = extend_filter_to_equal_keys(build_row_filter(query), query, seen, shape)
        if query.at_ms is None:
            page = await read_page_of_rows(
                seen, shape, options, parse_start_key(query), query.limit
            )
        else:
            forms = sorted(options.keys or ()) if query.equal_to else get_key_encodings(query)
            page = _read_version_at(target, shape, query, number, forms)
        if self._get_readable_store(target, number, query.read) != copy:
            return None  # It was closed while it was read.
        return {
            "partition": task.number,
            "rows": [_format_row(row, task.number) for row in page.rows],
            "next": None if page.next_key is None else page.next_key.hex(),
            # A later query with these positions never returns older data than these rows.
            "as_of": self.build_freshness_info(
                copy, task, is_here=self.is_partition_local(target, number)
            ),
        }

    def build_freshness_info(
        self, copy: StoredTablePartition, task: TaskId, *, is_here: bool
    ) -> ResponseJson:
        """Return the ``as_of`` part of a query response, which shows how current the data is.

        ``copy`` is the local copy of the table partition that served the query. ``is_here`` is
        whether this worker owns that partition. An owner reports its committed input offsets, and
        any other worker reports the age of its copy.
        """
        here = self.tasks.open.get(task)
        as_of: ResponseJson = {
            "partition": task.number,
            "offset": copy.store.changelog_position(copy.family) or 0,
            "clock_ms": None if here is None else here.watermarks.watermark_ms,
        }
        if is_here:
            after = self._after.get(copy.store)
            if after is None:
                after = self._positions.format_committed(self.tasks.open[task].partitions)
                self._after[copy.store] = after
            as_of["after"] = after
        else:
            is_replica = self.tasks.get_store(task) is not copy.store
            complete_ms = (
                self.replicas.complete_ms
                if is_replica
                else copy.store.complete_as_of_ms(copy.family)
            )
            as_of["age_ms"] = None if complete_ms is None else max(0, wall_ms() - complete_ms)
        return as_of

    async def _verify_task_ownership(self, task: TaskId, until_s: float) -> bool:
        """Return whether this worker still owns a task, so that it may answer a query.

        The owner is read from Kafka, from the metadata of the task's committed offset. If this
        worker's latest commit may not be in the state store yet, wait for it. Return False if that
        wait lasts beyond ``until_s``.
        """
        source = self.get_ownership_check_partition(task)
        marker = None if source is None else (await self.stable.read([source]))[source].marker
        # Later commits do not matter, and would keep the query waiting on a busy worker.
        partial_epoch = self.get_epochs().transactions.last_partial
        while (
            proof := self.get_ownership_from_marker(marker, partial_epoch)
        ) is PartitionOwnershipStatus.UNAPPLIED:
            if not await self._wait_for_epoch_end(until_s):
                return False
        if proof is PartitionOwnershipStatus.OTHER_OWNER and marker is not None:
            self._owners[task] = marker.incarnation
        return proof is PartitionOwnershipStatus.OURS

    def get_ownership_check_partition(self, task: TaskId) -> Partition | None:
        """Return an input partition of ``task`` whose commit marker shows the task's owner.

        A commit marker is the metadata of a committed offset, and names the worker instance that
        committed it. Return None if the task is not open on this worker.
        """
        here = self.tasks.open.get(task)
        if here is None:
            return None
        deletable = self.context.topology.matched_ids  # A deletion takes the markers away.
        return min(here.partitions, key=lambda each: (each.topic in deletable, each))

    def get_ownership_from_marker(
        self, marker: CommitMarker | None, partial_epoch: CommitEpoch | None = None
    ) -> PartitionOwnershipStatus:
        """Return a partition's ownership status, such as ``OURS`` or ``OTHER_OWNER``.

        The status is derived from ``marker``, the metadata of the partition's committed offset.
        """
        return evaluate_partition_ownership(
            marker, self.context.incarnation, self.get_epochs().transactions.begun, partial_epoch
        )

    # -- other workers --

    async def _find_owners(self, tasks: Collection[TaskId]) -> None:
        """Find out which workers own these tasks, and cache the result.

        The owners are read from the metadata of the committed offsets. Tasks with a cached owner
        are skipped.
        """
        counts = self.context.topology.partition_counts.items()
        inputs = {
            Partition(topic, task.number): task
            for task in tasks
            if task not in self._owners
            for topic, count in counts
            if count == task.partition_count and not topic.endswith(LEADER_SUFFIX)
        }
        if not inputs:
            return
        found = await self._latest.read(inputs)
        for partition, task in inputs.items():
            marker = found[partition].marker
            if (
                marker is not None
                and self.get_ownership_from_marker(marker) is PartitionOwnershipStatus.OTHER_OWNER
            ):
                self._owners[task] = marker.incarnation

    async def find_owner_endpoint(self, task: TaskId) -> WorkerEndpoint:
        """Return the addresses of the other worker that owns a task."""
        self._owners.pop(task, None)  # A web view request is never forwarded twice.
        await self._find_owners([task])
        owner = self._owners.get(task)
        if owner is None:
            raise Unanswered(503, "The partition is being reassigned.")
        endpoint = await self._get_endpoint(owner)
        if endpoint is None:
            raise Unanswered(503, "The address of the worker that owns the partition is unknown.")
        return endpoint

    async def _get_endpoint(self, owner: Incarnation) -> WorkerEndpoint | None:
        """Return another worker's addresses, or None if they are unknown."""
        now_s = env.monotonic()
        if (
            owner not in self.directory.workers
            and now_s - self._directory_read_s > _DIRECTORY_RELOAD_S
        ):
            self._directory_read_s = now_s
            await self.refresh_directory()
        return self.directory.workers.get(owner)

    async def refresh_directory(self) -> None:
        """Reload the list of workers and their addresses from the offset backup topic."""
        self.directory = await self.offset_backup.read_worker_directory()

    async def _forward_query(
        self,
        target: QueryTarget,
        query: StateQuery,
        owner: Incarnation,
        numbers: list[int],
        until_s: float,
    ) -> list[ResponseJson]:
        """Forward a query to the worker that owns these partitions, and return its results.

        Return an empty list if that worker is unreachable or no longer owns the partitions.
        """
        if self.workers is None:
            raise Unanswered(
                501,
                "Another worker owns the partition, and the query cannot be forwarded without a "
                "token. Set http_state_token_file on all workers.",
            )
        endpoint = await self._get_endpoint(owner)
        if endpoint is None:
            self._forget_owner(target, numbers)
            return []
        if not endpoint.url:
            raise Unanswered(
                501, "The worker that owns the partition has no HTTP server (http=off)."
            )
        wait_s = max(0.0, round(until_s - env.monotonic(), 3))
        forwarded = query._replace(owner=owner, partitions=tuple(numbers), wait_s=wait_s)
        try:
            return cast(
                "list[ResponseJson]",
                (await self.workers.send_query(endpoint.url, forwarded))["parts"],
            )
        except Unanswered as error:
            if error.status not in {421, 503}:
                raise
            self._forget_owner(target, numbers)
            return []

    def _forget_owner(self, target: QueryTarget, numbers: Iterable[int]) -> None:
        """Remove the cached owners of the partitions ``numbers`` of the queried table.

        Call this when a query could not be forwarded to the owner. That worker may have stopped,
        or lost the partitions.
        """
        for number in numbers:
            self._owners.pop(TaskId(target.partition_count, number), None)


def _on_query_done(pending: PendingQuery, task: asyncio.Task[ResponseJson]) -> None:
    """Send the result or error of a finished query task back to the HTTP thread."""
    if task.cancelled():
        pending.respond(Unanswered(503, "The worker is shutting down."))
        return
    error = task.exception()
    if error is None:
        pending.respond(task.result())
    elif isinstance(error, Unanswered):
        pending.respond(error)
    else:
        pending.respond(Unanswered(500, f"The query failed: {get_public_name(type(error))}."))
        raise error  # The event loop logs it.


def _read_version_at(
    target: QueryTarget, shape: RowDecoder, query: StateQuery, number: int, forms: Iterable[bytes]
) -> RowPage:
    """Return the value that a key of a versioned table had at the query's timestamp.

    ``forms`` are the key's possible encodings, which are tried in order.
    """
    for form in forms:
        version = target.source.parts[number].find_committed_version(form, query.at_ms)
        if version is None:
            raise Unanswered(410, "The table's history no longer includes that time.")
        if version.row is not None:
            value = cast("TableRowDecoder", shape).decode_value(version.row)
            return RowPage([FormattedRow(shape.format_key(form), None, value)], None)
    return RowPage([], None)


def _format_row(row: FormattedRow, number: int) -> ResponseJson:
    window = None if row.window is None else row.window._asdict()
    return {"partition": number, "key": row.key, "window": window, "value": row.value}
