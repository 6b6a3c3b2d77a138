"""Intake of records: from the poll thread, through a queue per partition, to the agents.

A run goes on at once if nothing holds it back. Otherwise it waits in the queue of its partition, as
does everything behind it; `HeldBy` has the reasons. Queued records are unread: no epoch waits for
them, and after a crash they are read again.

Queued records count as in flight. Those that wait for tables or calls may have only a share of
that, because the changes that they wait for need the rest. A partition with more is paused and read
on later.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.commit import events as ev
from onceflow.decisions.error_policy import FailurePolicy
from onceflow.engine.clients.context import Context
from onceflow.engine.execution import reader_lockstep
from onceflow.engine.execution.batch_slicing import split
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded, Inbox
from onceflow.engine.execution.input_partition import HeldBy, Input, Inputs, QueuedRun
from onceflow.engine.execution.read_progress import ReadProgress
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.execution.timestamp_extraction import take_times
from onceflow.engine.failures.dead_letters import (
    NOBODY,
    DeadLetters,
    alike,
    recipients,
    take_readers,
)
from onceflow.engine.failures.poison_pill_search import Isolation
from onceflow.engine.intake.misrouted_records import Strays
from onceflow.engine.intake.schema_prefetch import SchemaWait
from onceflow.engine.intake.table_waits import TableWaits
from onceflow.environment import env
from onceflow.errors import Unreachable, invariant
from onceflow.ids import Offset, Partition
from onceflow.kafka.records import Run
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import Cursor, Gate
    from onceflow.engine.intake.async_io import Calls
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.topology.dataflow_graph import Graph
    from onceflow.kafka.poll_thread import PollThread


_LOOK_S: Final = 0.02
"""How often to check whether a table has caught up, by the client's statistics."""

_SHARE: Final = 1 / 4
"""The share of the in-flight bounds for records that wait for tables or calls."""


_BOUNDED: Final = (
    *(HeldBy.TABLES, HeldBy.PAUSED, HeldBy.CALLS, HeldBy.SUSPECTS, HeldBy.OTHER_VERSION),
)
"""Reasons that last: what they hold back may take only a share of what is in flight."""


def _as_lacking(agent: str) -> bytes:
    return f"agent {agent}".encode()


class Intake(EndsWithEpoch):
    """Gives the runs of the poll thread to the agents.

    Fields:
        inputs: the partitions of this worker.
        held_bytes: returns the approximate size of the open epoch.
        records: records finished since the last commit, for commits by number of records.
        size_bytes: what these take; they are kept until the commit.
        progress: how far the partitions are read.
        waits, schemas, calls, isolation: hold records back, in this order; see `HeldBy`.
        strays: records of producers that do not know yet how many partitions the topic has.
        paused: agents that get no records, and nor does who reads their topics with them.
        suspended: partitions that are not fetched, because of the version's role in an upgrade.
    """

    def __init__(
        self,
        context: Context,
        topic_registry: TopicRegistry,
        graph: Graph,
        gate: Gate,
        inbox: Inbox,
        policy: FailurePolicy,
        letters: DeadLetters,
        held_bytes: Callable[[], int],
    ) -> None:
        self.context = context
        self._times = topic_registry.times
        self.gate = gate
        self.inbox = inbox
        self.held_bytes = held_bytes
        self.calls: Calls
        self.inputs = Inputs()
        self.progress = ReadProgress(context, inbox, self.inputs, lambda: self.poll)
        self.waits = TableWaits(context, self.progress, self.cursors, self._table_moved)
        self.schemas = SchemaWait(
            context, graph, topic_registry.naming, inbox, self._lacking, self._learnt
        )
        self.isolation = Isolation(
            inbox, gate, policy, letters, self.inputs, self.cursors, self.release
        )
        self.strays = Strays(context, inbox, letters)
        gate.strayed = self.strays.pass_on
        gate.finished = lambda batch: self.account(batch.run)
        self._reasons: dict[HeldBy, Callable[[Input], int]] = {
            HeldBy.TABLES: self._for_tables,
            HeldBy.PAUSED: lambda at: 0 if self._paused(at) else len(at.queue[0].run),
            HeldBy.SCHEMAS: lambda at: 0 if at.queue[0].lacking else len(at.queue[0].run),
            HeldBy.CALLS: lambda at: self.calls.going(at.queue[0].run),
            HeldBy.SUSPECTS: lambda at: self.isolation.admitted(at, at.queue[0].run),
            HeldBy.READERS: self._together,
            HeldBy.OTHER_VERSION: lambda at: context.succession.readable(at.queue[0].run),
        }
        """Per reason how many records of a partition's first run need not wait for it."""
        self.paused = frozenset[str]()
        self.suspended: set[Partition] = set()
        self.records = self.size_bytes = 0
        self.poll: PollThread | None = None
        self._began_s: dict[int, float] = {}
        self._read_s: dict[str, float] = {}
        """When the readers of each topic had read their last piece."""
        self._timer: asyncio.TimerHandle | None = None

    def cursors(self, partition: Partition) -> list[Cursor]:
        """Return the subscriptions that read ``partition``."""
        topics: Any = self.context.app.topics
        return topics.cursors(partition)

    # -- into the queues --

    def on_runs(self, runs: list[Run]) -> None:
        """Put the runs of a poll into the queues, and release those that nothing holds back."""
        poll = self.poll
        if poll is None:
            return
        for run in runs:
            if not poll.is_current(run):
                poll.account(run.partition, len(run), run.size_bytes)
                continue
            at = self.inputs.arrived(run)
            self._take_in(at, run)
            if self._is_crowded(at, poll):
                self._pause(at, poll)

    def _take_in(self, at: Input, run: Run) -> None:
        """Put a run that has arrived, or that an abort has set back, into its queue."""
        update = self.context.metrics.update
        update(catalogue.RECORDS_CONSUMED, len(run), run.topic, run.number)
        update(catalogue.RUNS_CONSUMED, 1, run.topic, run.number)
        for part in self.strays.apart(run):
            self._queue(at, part)

    def _queue(self, at: Input, run: Run) -> None:
        # Nothing is called ahead of a paused agent either.
        lacking, queue = self.schemas.lacking(run) | self._paused(at), at.queue
        if queue:
            lacking |= queue[-1].lacking  # it cannot go before that one, nor be called for
        queue.append(QueuedRun(run, self.waits.arrival(), lacking))
        if not lacking:
            self._readable(run)
        self.release(at)

    def _paused(self, at: Input) -> set[bytes]:
        """Return the paused agents that read a partition, as `QueuedRun.lacking` has them."""
        if not self.paused:
            return set()
        readers = {cursor.owner for cursor in self.cursors(at.partition)}
        return {_as_lacking(agent) for agent in self.paused & readers}

    def pause(self, agents: frozenset[str]) -> None:
        """Let these agents get no records from now on, and all others go on."""
        resumed, self.paused = self.paused - agents, agents
        for agent in resumed:
            self._learnt(_as_lacking(agent))
        self.release_all(HeldBy.PAUSED)

    def _readable(self, run: Run) -> None:
        """Use queued records whose schemas are known."""
        take_times(run, self._times)
        self.calls.arrived(run)

    def _is_crowded(self, at: Input, poll: PollThread) -> bool:
        """Return whether a partition waits for long, and so much did before its last run came."""
        flight = poll.flight
        if at.held_by not in _BOUNDED or self._share(flight.records, flight.size_bytes) <= 1:
            return False  # without a look at what waits, which may be thousands of small runs
        return self._held_long() - self._taken([at.queue[-1]]) > 1

    def _share(self, records: int, size_bytes: int) -> float:
        """Return how much this is of what may wait for long; more than 1 is too much."""
        settings = self.context.settings
        records_share = records / settings.in_flight_records
        return max(records_share, size_bytes / int(settings.in_flight_bytes)) / _SHARE

    def _taken(self, queued: Iterable[QueuedRun]) -> float:
        """Return how much these records take; see `_share`."""
        runs = [each.run for each in queued]
        return self._share(sum([len(run) for run in runs]), sum([run.size_bytes for run in runs]))

    def _held_long(self) -> float:
        """Return how much all records take that wait for long; see `_share`."""
        return self._taken([each for at in self.held(*_BOUNDED) for each in at.queue])

    def _pause(self, at: Input, poll: PollThread) -> None:
        """Cut the last run of a queue to an equal part for each partition; read on there later.

        So a partition that waits for long leaves room for the others. The first record stays in any
        case: its time decides when the partition may go on.
        """
        last = at.queue[-1]
        part = 1 / len(self.inbox.machine.committed_offsets) - self._taken([*at.queue][:-1])
        room = int(part / self._taken([last]) * len(last.run))
        last.run, dropped = split(last.run, max(room, 1))
        if dropped is not None:
            poll.pause([at.partition])
            poll.account(at.partition, len(dropped), dropped.size_bytes)
            at.paused_at = Offset(dropped.offsets[0])

    # -- in the queues --

    def held(self, *reasons: HeldBy) -> list[Input]:
        """Return the partitions that are held back for one of these reasons."""
        return [at for at in self.inputs.busy if at.held_by in reasons]

    def opened(self) -> None:
        """Plan the epoch that begins. `release_all` follows when the gate is open."""
        self.records = self.size_bytes = 0
        held = self.held(HeldBy.SUSPECTS, HeldBy.READERS)
        self.isolation.opened({at.partition: Offset(at.queue[0].run.offsets[0]) for at in held})

    def release_all(self, *reasons: HeldBy) -> None:
        """Release the partitions that were held back for one of these reasons."""
        for at in self.held(*reasons):
            self.release(at)

    def release(self, at: Input) -> None:
        """Give queued records of a partition to its agents, up to the first that has to wait."""
        while at.queue and self._may_go(at):
            run = at.queue.popleft().run
            skipping = self.isolation.began(run, self._excluded_agents(run))
            if len(readers := self.cursors(at.partition)) > 1:
                reader_lockstep.order(at.partition, readers)
                if not (self.isolation.is_needed or self.strays.place_of(run) is not None):
                    reader_lockstep.began(at, run)
            self._deliver(at, run, skipping)
        if at.paused_at is not None and not (at.queue and self._held_long() > 1 / 2):
            offset, at.paused_at = at.paused_at, None
            self.read_on({at.partition: offset})
        if at.held_by is HeldBy.TABLES and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_LOOK_S, self._look)

    def _may_go(self, at: Input) -> bool:
        """Cut the first run of a queue to the records that need not wait; False if all have to."""
        first = at.queue[0]
        for reason, ready in self._reasons.items():
            if reason is HeldBy.TABLES is not first.held_by:
                continue
            first.held_by = reason
            records = ready(at)
            if not records:
                return False
            first.run, rest = split(first.run, records)
            if rest is not None:
                at.queue.insert(1, replace(first, run=rest, lacking={*first.lacking}))
        return True

    def _for_tables(self, at: Input) -> int:
        """Return how many records of a partition's first run need not wait for a table."""
        first, topic = at.queue[0], at.partition.topic
        if first.lacking and topic in self._times and topic in self.waits.waits:
            return 0  # their times are not known yet
        return self.waits.ready(first.run, first.arrival)

    def _together(self, at: Input) -> int:
        """Return how many records all readers of a partition may get now."""
        run, is_alone = at.queue[0].run, len(self.cursors(at.partition)) <= 1
        if self.isolation.is_needed or (is_alone and at.piece is None):
            return len(run)
        if self.strays.place_of(run) is not None:
            return 1  # no agent reads it
        return 0 if at.piece is not None else min(at.piece_records, self._alike(run))

    def _table_moved(self) -> None:
        if self._timer is not None:
            asyncio.get_running_loop().call_soon(self.release_all, HeldBy.TABLES)

    def _look(self) -> None:
        self._timer = None
        self.release_all(HeldBy.TABLES)

    def _lacking(self, schema: bytes) -> list[Partition]:
        """Return the partitions with queued records that lack a schema."""
        busy = self.inputs.busy
        return [at.partition for at in busy if any(schema in each.lacking for each in at.queue)]

    def _learnt(self, schema: bytes) -> None:
        for each in [each for at in self.inputs.busy for each in at.queue]:
            if schema in each.lacking:
                each.lacking.remove(schema)
                if not each.lacking:
                    self._readable(each.run)
        self.release_all(HeldBy.SCHEMAS)

    # -- out of the queues --

    def _deliver(self, at: Input, run: Run, skipping: Sequence[Cursor] = ()) -> None:
        """Push records to the cursors of their agents, except those in ``skipping``."""
        readers, policy = self.cursors(run.partition), self.isolation.policy
        cursors = [each for each in readers if each not in skipping] if skipping else readers
        rest: Run | None = run
        while rest is not None:
            only = frozenset[str]()
            belongs_to = self.strays.place_of(rest)
            if belongs_to is not None:
                run, rest = rest, None
            else:
                is_alone = len(readers) == 1
                most = self._until_given_up(rest) if is_alone else self._alike(rest)
                run, rest = split(rest, most)
                if run.headers is not None:
                    subscribers = [each.owner for each in readers]
                    only = recipients(run, 0, subscribers, self.context.succession.lineage)
                    take_readers(run)
            if excluded := self._excluded_agents(run):
                owners = only or frozenset([each.owner for each in readers])
                only = owners - excluded or NOBODY
            given_up = policy.given_up(run.partition).get(Offset(run.offsets[0]), ())
            batch = Batch(run, self.gate.stamp, len(cursors), only, frozenset(given_up))
            batch.belongs_to = belongs_to
            for cursor in cursors:
                cursor.push(batch)
            for cursor in skipping:
                cursor.done[run.partition] = batch.next_offset
            self.progress.handed_out(at, run)
            self._began_s[id(run)] = env.monotonic()
            if not batch.readers_left:
                self.account(run)

    def _excluded_agents(self, run: Run) -> frozenset[str]:
        """Return the agents that must not get the first record of a run because of an upgrade."""
        succession = self.context.succession
        excluded = frozenset(succession.plan.idle_agents if succession.is_silent else ())
        if left_out := succession.left_out.get(run.partition):
            return excluded.union(left_out.get(run.offsets[0], ()))
        return excluded

    def _alike(self, run: Run) -> int:
        """Return how many records of a run, from the first on, go to the same agents."""
        return min(alike(run), self._until_given_up(run))

    def _until_given_up(self, run: Run) -> int:
        """Return how many records come before one that no agent gets; 1 for such a record.

        It was given up, or has no event time.
        """
        given_up = self.isolation.policy.given_up(run.partition)
        left_out = self.context.succession.left_out.get(run.partition, ())
        if not given_up and not run.untimed and not left_out:
            return len(run)
        ending = (
            index
            for index, offset in enumerate(run.offsets)
            if offset in run.untimed or offset in given_up or offset in left_out
        )
        return next(ending, len(run)) or 1

    def account(self, run: Run) -> None:
        """Free the back-pressure share of a finished or dropped run; request a commit if due."""
        if self.poll is not None:
            self.poll.account(run.partition, len(run), run.size_bytes)
        began_s = self._began_s.pop(id(run), None)
        if began_s is not None:
            self.context.metrics.update(catalogue.RECORD_LATENCY, env.monotonic() - began_s)
        if not self.records:  # an idle worker would look for a commit only a second later
            self.gate.progress.set()
        self.records += len(run)
        self.size_bytes += run.size_bytes
        settings, inbox = self.context.settings, self.inbox
        if self.records >= settings.commit_records and inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.RECORDS))
        elif inbox.is_open and self.held_bytes() >= settings.commit_bytes:
            inbox.post(ev.CommitDue(ev.CommitReason.BYTES))
        at = self.inputs.get(run.partition)
        if at is not None and reader_lockstep.finished(at, run, self._read_s.get(run.topic, 0.0)):
            self._read_s[run.topic] = env.monotonic()
            self.release(at)

    # -- aborts, and partitions that come and go --

    def read_on(self, offsets: Mapping[Partition, Offset]) -> None:
        """Fetch partitions from these offsets on, unless the version's role does not read them."""
        is_fetched = self.context.succession.is_fetched
        self.suspended.difference_update(offsets)
        self.suspend({each: at for each, at in offsets.items() if not is_fetched(each.topic)})
        offsets = {each: at for each, at in offsets.items() if each not in self.suspended}
        # Do not await: the poll thread may be in a revocation, which waits for later events.
        if offsets:
            poll = self.poll
            invariant(poll is not None, "INV-EPOCH-3: only a subscribed consumer is positioned")
            for partition in offsets.keys() & self.inputs.keys():
                self.inputs[partition].unfinished.cut(offsets[partition])
            self.inbox.spawn(self._positioned(cast("PollThread", poll).start_at(offsets)))

    def suspend(self, offsets: Mapping[Partition, Offset]) -> None:
        """Stop fetching partitions, and forget their records from these offsets on."""
        if not offsets:
            return
        if self.poll is not None:
            self.poll.pause(offsets)
        self.drop(offsets)
        self.calls.leave(frozenset(offsets))
        for partition in offsets.keys() & self.inputs.keys():
            self.inputs[partition].unfinished.cut(offsets[partition])
        self.suspended.update(offsets)

    def begin(self, offsets: Mapping[Partition, Offset]) -> None:
        """Deliver those partitions from these offsets on that are not read at present."""
        paused = {each for each, at in self.inputs.items() if at.paused_at is not None}
        read = self.progress.delivering | paused
        self.read_on({each: at for each, at in offsets.items() if each not in read})

    async def _positioned(self, started: Coroutine[Any, Any, int]) -> None:
        try:
            await started
        except Unreachable:
            # The poll thread no longer answers once the worker has left the group.
            if not self.inbox.stopped.is_set():
                raise

    def aborted(self, ended: EpochEnded) -> None:
        """Empty all queues; `set_back` follows."""
        del ended
        self.waits.aborted()
        self.isolation.aborted()
        for at in [*self.inputs.busy]:
            self._empty(at)

    def set_back(self) -> None:
        """Queue everything again that is not committed, once the readers have dropped it.

        What may have to wait for long is read again later, so that it takes no room: records that
        a sink refuses, those of a partition with a suspect, and those for a paused agent.
        """
        poll = self.poll
        if poll is None:
            return
        suspected = self.isolation.policy.suspected
        for at in [*self.inputs.busy]:
            if at.is_refused or at.partition in suspected or self._paused(at):
                at.paused_at = None
                poll.pause([at.partition])
            elif at.partition in poll.started or at.paused_at is not None:
                for run in at.unfinished.runs(at.paused_at):
                    poll.account(run.partition, -len(run), -run.size_bytes)
                    self._take_in(at, run)

    def drop(self, partitions: Iterable[Partition]) -> None:
        """Drop the queues of partitions; they are read again if the partitions are positioned."""
        for at in [self.inputs[each] for each in partitions if each in self.inputs]:
            at.end_wait()
            at.followed_ms = at.first_end = at.paused_at = None
            self._empty(at)

    def _empty(self, at: Input) -> None:
        at.piece = None
        queue, at.queue = at.queue, deque()
        for queued in queue:
            self.account(queued.run)

    def leave(self, partitions: frozenset[Partition]) -> None:
        """Stop reading partitions that this worker lost. `Tasks.close` forgets them."""
        if self.poll is not None:
            self.poll.pause(partitions)
        self.drop(partitions)
        self.calls.leave(partitions)
        self.suspended.difference_update(partitions)
        for partition in partitions:
            self.context.metrics.forget(topic=partition.topic, partition=partition.number)
