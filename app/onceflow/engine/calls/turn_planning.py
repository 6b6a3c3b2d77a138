"""Decides which records take turns, and which tables are checked for conflicts.

The records of a concurrent agent take turns by key, unless the agent has ``order="arrival"``. All
other records overlap freely until a table reports a conflict. The transaction is then repeated, and
the users of that table take turns: by key if they did not yet, and otherwise with their whole task.
The latter ends after a while, because the conflict may have been a rare one.

A table's users are the subscriptions that have accessed it, so nothing depends on what the code
of an agent seems to use. An upsert sink counts as a table of the concurrent agents that write it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any, Final, Protocol

from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.engine.execution.in_flight_records import list_in_flight_records
from onceflow.engine.execution.record_turns import SubscriptionTurns, Turn, TurnScope
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import AckMode
from onceflow.environment import env
from onceflow.errors import StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.punctuation.punctuation import DueCallbackPunctuator
    from onceflow.engine.stores.access_conflicts import ConflictDetector
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView
    from onceflow.ids import Partition

EXCLUSIVE_S_MIN: Final = 30.0
"""How long a table's users run one record per task. It doubles while conflicts recur."""

_EXCLUSIVE_S_MAX: Final = 960.0
"""The highest such time. Repetitions then cost next to nothing, even of long transactions."""


class SharedState(Protocol):
    """A table, or the rows of an upsert sink."""

    name: str
    conflicts: ConflictDetector


@dataclass(eq=False)
class _Subscription:
    """What is known of one subscription.

    Fields:
        can_overlap: Whether a record can begin while an earlier one is unfinished.
        has_passed: Whether one of its records has begun during another record of its merge.
        tasks: The asyncio tasks that read it.
        tables, sinks: The tables that it has used, and the upsert sinks that it has written.
        accessed: The names of those, except one whose first access is about to happen.
    """

    cursor: SubscriptionCursor
    topics: tuple[str, ...]
    turns: SubscriptionTurns
    can_overlap: bool = False
    has_passed: bool = False
    tasks: list[asyncio.Task[Any]] = field(default_factory=list[Any])
    tables: dict[str, SharedState] = field(default_factory=dict[str, Any])
    sinks: dict[str, SharedState] = field(default_factory=dict[str, Any])
    accessed: set[str] = field(default_factory=set[str])

    @property
    def state(self) -> dict[str, SharedState]:
        return self.tables | self.sinks


@dataclass(eq=False)
class _Contention:
    """How the users of a table take turns since it had a conflict."""

    scope: TurnScope = TurnScope.KEY
    exclusive_s: float = 0.0
    relaxed_s: float = 0.0


@dataclass(eq=False)
class TurnPlanner:
    """Sets up the `SubscriptionTurns` and the conflict detectors of one worker."""

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    graph: DataflowGraph
    punctuator: DueCallbackPunctuator
    state: EventTimeStateView

    def __post_init__(self) -> None:
        self._subscriptions: dict[SubscriptionCursor, _Subscription] = {}
        self._contention: dict[str, _Contention] = {}

    def on_reader_started(
        self, channel: Any, acks: AckMode, *, is_concurrent: bool, reads_lists: bool
    ) -> None:
        """Note that the current task begins to iterate over the subscription ``channel``."""
        if channel.cursor.gate is not self.gate:
            return  # It reads replies, which belong to no transaction.
        own, task = self._get_subscription(channel), asyncio.current_task()
        agent: Any = self.context.app.agents.get(own.cursor.owner)
        own.tasks = [e for e in own.tasks if e is not task and not e.done()]
        own.tasks += filter(None, [task])
        own.turns.reads_lists = reads_lists
        if not own.can_overlap and (
            (is_concurrent and (agent is None or agent.key_order is None))
            or len(own.tasks) > 1
            or (acks is AckMode.MANUAL and self.state.list_tables())
        ):
            own.can_overlap = True
            own.turns.keeps_order = agent is not None and agent.order is not RecordOrder.ARRIVAL
            self._plan()
        for name in sorted(channel.used_tables):  # A new subscription does not report them again.
            self._try_add_user(own, name)

    def on_table_used(self, record: RecordEvent, name: str) -> None:
        """Note that ``record`` is about to use a table, perhaps as its subscription's first."""
        channel = record.channel
        if not channel.is_read:
            return
        own = self._get_subscription(channel)
        if self._try_add_user(own, name) and own.tables[name].conflicts.is_exclusive:
            self._repeat(f"A record has used table {name} without waiting for its turn.")

    def on_record_passed(self, cursor: SubscriptionCursor) -> None:
        """Check the tables of a subscription, because its merge no longer keeps records apart."""
        own = self._subscriptions.get(cursor)
        if own is not None and not own.has_passed:
            own.has_passed = True
            self._plan()

    def _on_sink_used(self, cursor: SubscriptionCursor, sink: SharedState) -> None:
        own = self._subscriptions.get(cursor)
        if own is not None and sink.name not in own.sinks:
            own.sinks[sink.name] = sink
            self._plan()
            own.accessed.add(sink.name)
            if sink.conflicts.is_exclusive:
                self._repeat(f"A record has written to {sink.name} without waiting for its turn.")

    def _try_add_user(self, own: _Subscription, name: str) -> bool:
        table = next((each for each in self.state.list_tables() if each.name == name), None)
        # The engine alone writes the other tables.
        if table is None or table.materialized_topics or table.fed_by or name in own.tables:
            return False
        own.tables[name] = table
        self._plan()
        own.accessed.add(name)
        return True

    def _get_subscription(self, channel: Any) -> _Subscription:
        if (cursor := channel.cursor) not in self._subscriptions:
            known = self._subscriptions
            self._subscriptions = {e: known[e] for e in self.gate.cursors if e in known}
            turns = SubscriptionTurns(
                cursor, partial(self._on_overtaken, cursor), partial(self._on_sink_used, cursor)
            )
            self._subscriptions[cursor] = _Subscription(cursor, tuple(channel.topics), turns)
        return self._subscriptions[cursor]

    def _plan(self) -> None:
        users = defaultdict[str, list[_Subscription]](list)
        for each in self._subscriptions.values():
            each.turns.rivals = {each.turns: TurnScope.KEY} if each.turns.keeps_order else {}
            for name in each.state:
                users[name].append(each)
        for name, group in users.items():
            self._plan_table(group[0].state[name], group)
        for each in self._subscriptions.values():
            if each.turns.rivals:
                each.cursor.turns = each.turns
                each.turns.drop_claims()

    def _plan_table(self, table: SharedState, users: Sequence[_Subscription]) -> None:
        conflicts, contention = table.conflicts, self._contention.get(table.name)
        if not conflicts.is_watching and self._can_overlap(users):
            conflicts.watch(self)
            # Their earlier accesses are unknown, so they must stay ahead of all that follow.
            cursors = [each.cursor for each in users if table.name in each.accessed]
            for _, held in list_in_flight_records(cursors):
                held.record.turn = held.record.turn or Turn(is_movable=False)
                held.record.turn.is_movable = False
        conflicts.has_due_entries = any(e is table for e in self.punctuator.order_sensitive_tables)
        conflicts.is_exclusive = contention is not None and contention.scope is TurnScope.TASK
        if contention is not None:
            for one, other in product([each.turns for each in users], repeat=2):
                one.rivals[other] = max(contention.scope, one.rivals.get(other, TurnScope.KEY))

    def _can_overlap(self, users: Collection[_Subscription]) -> bool:
        if any(each.can_overlap or each.has_passed for each in users):
            return True
        # An agent with isolated_partitions has one subscription per partition.
        if len({(each.cursor.owner, each.topics) for each in users}) == 1 and all(
            each.cursor.owner for each in users
        ):
            return False
        inputs = {(topic, each.cursor.owner) for each in users for topic in each.topics}
        return len(users) > 1 and not (
            all(each.cursor.is_ordered for each in users)
            and any(inputs <= merge for merge in self.graph.order.merges.values())
        )

    def on_conflict(self, table: str, record: RecordEvent) -> None:
        """Repeat the transaction, with stricter turns among the users of ``table``."""
        if self.gate.rejected is None:
            own = self._get_subscription(record.channel)
            users = [each for each in self._subscriptions.values() if table in each.state]
            is_keyed = all(each.turns in own.turns.rivals for each in users)
            scope = TurnScope.TASK if is_keyed else TurnScope.KEY
            self._tighten([table], scope, record.batch.partition)
            self._repeat(f"Overlapping records have used an entry of {table} out of order.")

    def on_background_access(self, record: RecordEvent) -> None:
        """Let the turns of the record's subscription last until their acknowledgement."""
        own = self._get_subscription(record.channel)
        if not own.turns.holds_until_ack:
            own.turns.holds_until_ack = True
            if any(each.conflicts.is_exclusive for each in own.state.values()):
                self._repeat("A record has used a table after the end of its turn.")

    def _on_overtaken(self, cursor: SubscriptionCursor, partition: Partition, time_ms: int) -> None:
        own = self._subscriptions.get(cursor)
        if own is None or self.gate.rejected is not None:
            return
        tables = [name for name, each in own.tables.items() if not each.conflicts.is_exclusive]
        if tables and self.punctuator.has_entry_due_by(partition, time_ms):
            self._tighten(tables, TurnScope.TASK, partition)
            self._repeat("A timer or window became due before a record that had already begun.")

    def _tighten(self, tables: Collection[str], scope: TurnScope, partition: Partition) -> None:
        offset = self.inbox.machine.committed_offsets.get(partition)
        for name in tables:
            contention = self._contention.setdefault(name, _Contention())
            if scope is TurnScope.TASK:
                is_recurring = env.monotonic() < contention.relaxed_s + contention.exclusive_s
                doubled_s = min(2 * contention.exclusive_s, _EXCLUSIVE_S_MAX)
                contention.scope = scope
                contention.exclusive_s = doubled_s if is_recurring else EXCLUSIVE_S_MIN
                self._relax_later(contention, partition, offset)
        self._plan()

    def _relax_later(
        self, contention: _Contention, partition: Partition, offset: int | None
    ) -> None:
        relax = partial(self._relax, contention, partition, offset)
        asyncio.get_running_loop().call_later(contention.exclusive_s, relax, context=Context())

    def _relax(self, contention: _Contention, partition: Partition, offset: int | None) -> None:
        """Let records overlap again, once the partition of the conflict has left ``offset``."""
        if offset is not None and self.inbox.machine.committed_offsets.get(partition) == offset:
            self._relax_later(contention, partition, offset)
            return
        contention.scope = TurnScope.KEY
        contention.relaxed_s = env.monotonic()
        self._plan()

    def _repeat(self, reason: str) -> None:
        if self.gate.rejected is None:
            env.reach("conflict_repeats_epoch")
            error = StaleAttempt(
                f"{reason} The transaction is repeated with records that take turns, so results "
                "stay right. If that is too slow, see 'onceflow docs key-order'."
            )
            mark_attempt_uncommittable(self.gate, error)
            self.inbox.on_send_rejected(error)
