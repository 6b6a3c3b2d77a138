"""The poll thread, which is the only thread that uses the Kafka consumer.

The thread decides when records are fetched and when partitions are paused. It also determines
the order in which assignments, positions and records reach the event loop.

The event loop sends commands to the thread through a ``PollCommandQueue``. The commands run in
order, between two polls. The thread calls the event loop only through
``call_soon_threadsafe``. The loop therefore sees assignments, revocations and record batches
in the order in which they occurred.

Starting a partition: A newly assigned partition is paused, and delivers nothing until
``start_at`` sets its offset. Batches from before a ``start_at`` call may still be on their way
to the event loop. To recognize them, the thread tags each batch with a number, the *fetch
generation*. ``start_at`` increases the partition's generation immediately, but the thread uses
the new number only after it has done the seek. ``is_current`` returns False for a batch with
an older number, and the engine drops that batch.

Backpressure: A record is *in flight* from its delivery to the event loop until
``mark_finished`` is called. When too many records or bytes are in flight, the thread reacts in
two steps:

1. It waits without pausing any partition (``BackpressureState.HELD``), because pausing
   discards prefetched data.
2. If the wait lasts too long, it pauses the congested partitions and keeps polling
   (``BackpressureState.PAUSED``). A paused partition resumes when its own records are
   finished, or when the total in flight drops to half of the limit.

Positions: The thread tracks the position of each started partition. The position is the last
delivered offset + 1, or initially the start offset. Whenever the thread resumes a partition,
it seeks to this position, or past the transaction markers that it has seen there. Correctness
therefore does not depend on the positions that librdkafka remembers across pauses and rebalances.

Unexpected offsets: After an assignment, librdkafka sometimes ignores the seek and moves to the
start of the log. The next record can then be on either side of the thread's position:

- Before the position. The thread drops the fetched records and seeks again. The move can come
  in the middle of a poll, so every offset is checked.
- After the position. The gap may be harmless, or the log may have lost the records in it.
  Kafka reports such a loss only to a fetch at exactly the position. So the thread seeks again
  at a partition's first gap, and at any gap before the log start offset of the last fetch.

Assigning the partition at an explicit offset would not solve this. If that offset is below
the log start, all later seeks fail (librdkafka #2961).

Self-fencing: Kafka fences a static member if another process seems to use the member's instance
id. A delayed request from the member itself can give that impression, in two cases:

- The member retries a join request, and the original request arrives after the retry.
- A commit request arrives after the member has received a new member id.

So if a member is fenced shortly after losing a connection or its session, it assumes that a
delayed request was the cause, and rejoins the group.

This module must not decide anything about transactions. It must not import from the layers
above the ``kafka`` package.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from collections.abc import Set as AbstractSet
from itertools import count

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from onceflow import limits
from onceflow.environment import Thread, env
from onceflow.errors import (
    ConfigError,
    OnceflowError,
    OutcomeUnknown,
    SerializationError,
    TransactionAborted,
    Unreachable,
    invariant,
)
from onceflow.ids import GroupProtocol, Partition, is_explicit_offset
from onceflow.kafka.backlog import BacklogReader
from onceflow.kafka.backpressure import (
    DEFAULT_POLL_LIMITS,
    BackpressureState,
    InFlightRecordTracker,
    PollLimits,
)
from onceflow.kafka.blocking_call_thread import call_reporting_errors
from onceflow.kafka.configuration import Settings
from onceflow.kafka.consumer_seeking import (
    assign_partitions,
    resume_and_wake_fetcher,
    seek_with_retry,
    to_topic_partitions,
)
from onceflow.kafka.errors import (
    ConnectionMonitor,
    DisconnectTrackingLogger,
    OffsetOutOfRange,
    classify_error,
    is_instance_id_fenced,
    is_instance_id_unreleased,
    translate_kafka_errors,
    unwrap_kafka_error_from_system_error,
)
from onceflow.kafka.fetch_rotation import FetchRotation
from onceflow.kafka.group_membership import (
    JOIN_AGAIN_S,
    EmptyAssignmentDetector,
    PartitionAssignment,
    can_reach_a_broker,
    close_group_member,
    from_topic_partitions,
)
from onceflow.kafka.poll_thread_commands import PollCommand, PollCommandQueue
from onceflow.kafka.poll_timing import Gathering, PollTiming
from onceflow.kafka.position_watch import Positions, PositionWatch, has_deleted_gap
from onceflow.kafka.records import RecordRun, build_record_runs, has_rewind, split_by_partition
from onceflow.kafka.stalled_fetches import StalledFetchDetector
from onceflow.observe.logs import with_current_log_keys

HOLD_POLL_INTERVAL_S = 0.1
"""Interval between consumer polls while the poll thread waits under backpressure.

Rebalance callbacks run only during a poll, so the wait delays them by at most this
interval. Each poll adds one record to the backlog. A full wait of ``HOLD_S`` therefore
adds fifty records.
"""

_JOIN_S_MAX = 3.0
"""How long a stopping consumer waits for its group join to finish before it unsubscribes.

A consumer that unsubscribes during a join would remain a member of the group.
"""

_LATE_S_MAX = 60.0
"""How long fencing counts as harmless after a lost connection or group session.

A request from before the loss may reach the broker late, and get a static group member
fenced. Within this period, a fenced member therefore rejoins the group. At other times,
fencing means that another process uses the same ``group.instance.id``.

The period equals the client's request timeout.
"""


class PollThread:
    """Runs the Kafka consumer on its own thread, and passes its records to the event loop.

    Create and use this object on the event loop. The ``on_*`` callbacks run on the event loop, in
    the order of their events. Set the attributes ``on_overdue`` and ``is_outdated`` before you
    call ``start``. The module docstring explains the design.

    Args:
        config: The consumer settings from ``build_consumer_config``.
        loop: The event loop.
        on_runs: Receives the record batches of each poll.
        on_assigned: Receives each assignment. New partitions stay paused until ``start_at`` is
            called.
        on_revoked: An async function that handles revoked partitions. The partitions are released
            when it returns, or after ``PollLimits.revoke_s``.
        on_lost: An async function that handles lost partitions. The thread waits for it for at most
            ``PollLimits.lost_s``.
        on_failure: Receives Kafka errors as onceflow exceptions, and any error that ends the
            thread.
        bounds: The size limits and timeouts.

    Attributes:
        on_overdue: Receives the released partitions if ``on_revoked`` or ``on_lost`` times out.
            The callback that timed out may never have started. ``on_overdue`` is called before
            the next ``on_assigned``.
        is_outdated: Receives the next assignment, on the poll thread. It returns whether the
            assignment is left over from this static member's previous subscription.
        assignment: The current assignment. It is None before the first assignment and during a
            rebalance.
        flight: Counts the records that are delivered but not yet processed, for metrics.
        connection: Tracks the client's connection errors, for health checks.
        flow: The backpressure state, for metrics.
        held_back: The partitions that are paused because they have too many unprocessed records.
    """

    def __init__(
        self,
        config: Settings,
        *,
        loop: asyncio.AbstractEventLoop,
        on_runs: Callable[[list[RecordRun]], object],
        on_assigned: Callable[[PartitionAssignment], object],
        on_revoked: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        on_lost: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        on_failure: Callable[[BaseException], object],
        bounds: PollLimits = DEFAULT_POLL_LIMITS,
    ) -> None:
        self._loop = loop
        self._on_runs = on_runs
        self._on_assigned = on_assigned
        self._on_revoked = on_revoked
        self._on_lost = on_lost
        self._on_failure = on_failure
        self.on_overdue: Callable[[frozenset[Partition]], object] | None = None
        self.is_outdated: Callable[[frozenset[Partition]], bool] | None = None
        self.backlog: BacklogReader | None = None
        """Supplies the records at negative offsets, while the partition itself stays paused."""
        self._limits = bounds
        self._incremental = config["group.protocol"] == GroupProtocol.CONSUMER.value
        self._is_static_member = "group.instance.id" in config and not self._incremental
        self._must_rejoin = False
        self.connection = ConnectionMonitor(config.get("error_cb"))
        self._stalls = StalledFetchDetector()
        self._settings = self._stalls.watch_statistics({**config, "error_cb": self.connection})
        self._client_log = DisconnectTrackingLogger(self._settings)
        self._commands = PollCommandQueue()
        self._timing = PollTiming(bounds, lambda: self._stopping or self._commands.has_pending)
        self._thread: Thread | None = None
        self._stopping = False
        self._last_iteration_s = env.monotonic()
        self.flight = InFlightRecordTracker(bounds.flight_records_max, bounds.flight_bytes_max)
        # Present fetch generation of each started partition; set on the loop's side.
        self._generation: dict[Partition, int] = {}
        self._generations = count(1)
        self._watch = PositionWatch()
        self._on_position: Callable[[Partition, int], None] = lambda _partition, _offset: None
        # From here on only the thread uses these.
        self.flow = BackpressureState.OPEN
        self.held_back: frozenset[Partition] = frozenset()
        self._held_since = 0.0
        self._rotation = FetchRotation(self.flight)
        self._owned: frozenset[Partition] = frozenset()
        # Started partitions: next offset to deliver, and the generation it is delivered under.
        self._position: dict[Partition, tuple[int, int]] = {}
        # How often each was found away from its position since it was started.
        self._moved: Counter[Partition] = Counter()
        # Assigned at the beginning of the log, and without a delivered record since.
        self._unread: set[Partition] = set()
        # How often reading failed since its last record.
        self._failed_reads: Counter[Partition] = Counter()
        # No longer fetched, because the log had lost the requested offset; a seek is refused.
        self._halted: set[Partition] = set()
        self.assignment: PartitionAssignment | None = None
        self._idle = EmptyAssignmentDetector()
        self._subscribed: list[str] = []
        self._needs_new_client = False
        self._session_lost_s = float("-inf")
        self._waits_since = self._last_iteration_s
        self._numbers = count(1)

    @property
    def heartbeat_age_s(self) -> float:
        """The seconds since the thread's last iteration; a large value means it is stuck."""
        return env.monotonic() - self._last_iteration_s

    def start(self) -> None:
        """Start the thread. Nothing is fetched before ``subscribe`` and ``start_at``."""
        self._thread = env.start_thread(with_current_log_keys(self._run_thread), "onceflow-poll")

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group with these topics, replacing an earlier subscription."""
        names = sorted(topics)

        def subscribe_on_poll_thread(consumer: Consumer) -> None:
            self._subscribed = names
            self._join_group(consumer)

        await self._commands.submit(subscribe_on_poll_thread, "subscribe").wait()

    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]:
        """Seek assigned partitions to these offsets, and start delivering their records.

        Records polled earlier from these partitions become stale immediately; see `is_current`. A
        revocation handler must not await the result, because the poll thread waits for that
        handler.

        Returns:
            An awaitable that completes after the seek. It gives the *fetch generation*, a number
            that tags all record batches read after this seek.
        """
        generation = next(self._generations)
        for partition, offset in offsets.items():
            invariant(
                is_explicit_offset(offset),
                "INV-EPOCH-2: a partition must start at an explicit offset",
                partition=partition,
                offset=offset,
            )
            self._generation[partition] = generation
        wanted = dict(offsets)

        def seek_and_resume(consumer: Consumer) -> None:
            # Skip the partitions that were revoked meanwhile; `on_revoked` handles them as usual.
            mine = {p: offset for p, offset in wanted.items() if p in self._owned}
            self._position.update({p: (offset, generation) for p, offset in mine.items()})
            for partition in mine:
                self._moved[partition] = 0
            with self._rejoin_on_error("start_at"):
                self._fetch_from_positions(consumer, mine.keys())

        return self._wait_until_started(
            self._commands.submit(seek_and_resume, "start_at"), generation
        )

    async def _wait_until_started(self, command: PollCommand, generation: int) -> int:
        await command.wait()
        return generation

    @property
    def started_partitions(self) -> AbstractSet[Partition]:
        """A view of the partitions that were started with ``start_at``, and not paused since."""
        return self._generation.keys()

    def pause(self, partitions: Iterable[Partition]) -> None:
        """Pause partitions until the next ``start_at``, and mark their polled records as stale.

        This returns immediately. The poll thread applies the pause later.
        """
        stopped = frozenset(partitions)
        for partition in stopped:
            self._generation.pop(partition, None)

        def pause_on_poll_thread(consumer: Consumer) -> None:
            running = [p for p in stopped if self._position.pop(p, None) is not None]
            consumer.pause(to_topic_partitions(running))

        self._commands.submit(pause_on_poll_thread, "pause")

    def is_current(self, run: RecordRun) -> bool:
        """Return whether the polled records in ``run`` are still valid, rather than stale.

        Polled records become stale when their partition is revoked, or is passed to ``pause`` or
        ``start_at``. A pause for backpressure does not make records stale.
        """
        return self._generation.get(run.partition) == run.fetch

    def mark_finished(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Report that a record batch was processed or dropped, so that more can be fetched.

        Call this method exactly once for each delivered `RecordRun`.
        """
        self.flight.count_finished_records(partition, records, size_bytes)
        if self.flow is not BackpressureState.OPEN and self.flight.is_below_resume_threshold():
            self._commands.wake.set()

    def request_room(self) -> None:
        """Say that the records in flight wait for unfetched ones, so polling must go on."""
        self._timing.room_requested_s = env.monotonic()
        self._commands.wake.set()

    def gather(self, gathering: Gathering) -> None:
        """Postpone the next poll. This replaces an earlier request."""
        self._timing.gathering = gathering
        self._commands.wake.set()

    def watch_positions(
        self, topics: frozenset[str], report: Callable[[Partition, int], None]
    ) -> None:
        """Call ``report`` with each new position in these topics, after the records before it.

        In other topics, only the positions behind transaction markers are reported.
        """
        self._on_position, self._watch.topics = report, topics

    def _report_positions(self, positions: Positions) -> None:
        for partition, (offset, generation) in positions.items():
            if self._generation.get(partition) == generation:
                self._on_position(partition, offset)

    def post_after_records(self, call: Callable[..., object], argument: object) -> None:
        """Schedule ``call(argument)`` on the event loop, after all records polled so far.

        librdkafka callbacks run in the middle of a poll. They use this method so that their call
        does not overtake the records of that poll.
        """
        self._commands.submit(lambda _: self._post_to_loop(call, argument), "post")

    def commit_probe(self, probe: TopicPartition) -> None:
        """Start committing ``probe``, a test offset used to detect a stale group coordinator.

        This method is thread-safe. The commit may fail silently.
        """
        # The poll thread now uses short timeouts for a while, to send further test offsets
        # promptly.
        self._timing.last_probe_s = env.monotonic()

        def commit_on_poll_thread(consumer: Consumer) -> None:
            # Kafka would attribute a commit with an instance id but no member id to another
            # process.
            if self.assignment is not None or not self._is_static_member or consumer.memberid():
                consumer.commit(offsets=[probe], asynchronous=True)

        # A commit from another thread would block during a poll.
        self._commands.submit(commit_on_poll_thread, "commit an offset outside a transaction")

    def rejoin(self, why: str | None) -> None:
        """Treat all partitions as lost, and join the group with a new client. Thread-safe.

        With KIP-848, librdkafka learns that its session has expired only from the response to a
        heartbeat. A client that can no longer send heartbeats would keep its assignment forever.
        ``why`` describes the failure, if there was one.
        """
        if self._subscribed and not self._needs_new_client:
            self._needs_new_client = True
            if why is not None:
                message = f"{why}. No data is lost; the worker rejoins the consumer group"
                self._post_to_loop(self._on_failure, Unreachable(message))

    async def leave_group(self) -> None:
        """Leave the consumer group, so that it rebalances immediately.

        ``on_revoked`` is called first. Only a static member needs this method, because a dynamic
        member leaves the group when it is closed.
        """
        await self._commands.submit(self._leave_group, "leave").wait()

    async def stop(self, timeout_s: float = limits.CLOSE_S_MAX) -> None:
        """Close the consumer (``on_revoked`` is called first) and stop the thread."""
        self._stopping = True
        self._commands.wake.set()
        deadline = env.monotonic() + timeout_s
        # The event loop must keep running meanwhile: the revocation runs on it.
        while self._thread is not None and self._thread.is_alive():
            if env.monotonic() > deadline:
                raise Unreachable(
                    f"the consumer did not close within {timeout_s} s. Its partitions will be "
                    "reassigned after the session timeout, and no data is lost"
                )
            await asyncio.sleep(0.005)

    # From here on everything runs on the thread.

    def _run_thread(self) -> None:
        """Run the poll loop; report the error that ends it to ``on_failure``."""
        try:
            consumer = env.kafka_client(Consumer, self._settings)
        except KafkaException as error:
            self._post_to_loop(self._on_failure, classify_error(error.args[0], "consumer"))
            self._commands.close()
            return
        try:
            self._commands.wake.wait()  # Until the first command, the client only connects.
            with unwrap_kafka_error_from_system_error():
                while not self._stopping:
                    with self._rejoin_on_error("consume"):
                        self._run_iteration(consumer)
                    if self._needs_new_client or self._has_lost_all_brokers(consumer):
                        consumer = self._rejoin_with_new_client(consumer)
        except KafkaException as error:
            self._post_to_loop(self._on_failure, classify_error(error.args[0], "consume"))
        except Exception as error:  # noqa: BLE001 - a loop root: it must never end unseen
            self._post_to_loop(self._on_failure, error)
        finally:
            self._stopping = True
            close_group_member(consumer)
            if self.backlog is not None:
                self.backlog.close()
            self._position.clear()
            self._commands.close()

    @contextlib.contextmanager
    def _rejoin_on_error(self, operation: str) -> Generator[None]:
        """Catch a transient Kafka error in the ``with`` block, and schedule a rejoin of the group.

        ``operation`` describes the block in the error message.
        """
        try:
            with translate_kafka_errors(operation), unwrap_kafka_error_from_system_error():
                yield
        except (Unreachable, TransactionAborted) as error:
            self._position.clear()
            self._needs_new_client = True
            self._post_to_loop(self._on_failure, error)

    def _join_group(self, consumer: Consumer) -> None:
        consumer.subscribe(
            self._subscribed,
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_partitions_lost,
        )

    def _leave_group(self, consumer: Consumer) -> None:
        """Unsubscribe, and wait until the client has notified the group."""
        if not self._is_static_member:
            return
        is_joining, self._subscribed = bool(self._subscribed), []
        joined_by = env.monotonic() + _JOIN_S_MAX
        # Unsubscribed while it joins, the client would not leave, and the group keep the member.
        while is_joining and not consumer.memberid() and env.monotonic() < joined_by:
            consumer.consume(1, 0.005)
        consumer.unsubscribe()
        deadline = env.monotonic() + limits.CLOSE_S_MAX
        while consumer.memberid():
            if env.monotonic() > deadline:
                raise Unreachable(
                    f"the consumer could not leave the group within {limits.CLOSE_S_MAX} s. Its "
                    "partitions will be reassigned after the session timeout, and no data is lost"
                )
            consumer.consume(1, 0.005)

    def _is_stale_assignment(self, assigned: frozenset[Partition]) -> bool:
        """Return whether an assignment is left over from before this static member restarted.

        Kafka can give a restarted static member its old partitions and ignore its new subscription.
        Newly subscribed topics would then never be assigned.
        """
        is_outdated, self.is_outdated = self.is_outdated, None
        if not self._is_static_member:
            return False
        if not {partition.topic for partition in assigned} <= {*self._subscribed}:
            return True
        return is_outdated is not None and is_outdated(assigned)

    def _has_lost_all_brokers(self, consumer: Consumer) -> bool:
        """Return whether a consumer that waits for its assignment can reach no broker."""
        if self.assignment is not None or not self._subscribed:
            self._waits_since = self._last_iteration_s
        if self._last_iteration_s - self._waits_since < limits.JOIN_CHECK_AFTER_S:
            return False
        self._waits_since = self._last_iteration_s
        return not can_reach_a_broker(consumer)

    def _rejoin_with_new_client(self, old_consumer: Consumer) -> Consumer:
        """Close the Kafka consumer, and return a new consumer that joins the group again.

        This is needed after a client error, or after the group rejected the ``group.instance.id``.
        """
        topics, self._subscribed = self._subscribed, []  # so that it takes nothing any more
        self._needs_new_client = False
        if self._owned:  # a fenced client reports no loss when it is closed
            self._release_partitions(self._owned, self._on_lost, self._limits.lost_s)
        self.assignment = None
        close_group_member(old_consumer)
        self._subscribed = topics
        env.sleep(JOIN_AGAIN_S)
        consumer = env.kafka_client(Consumer, self._settings)
        self._join_group(consumer)
        return consumer

    def _run_iteration(self, consumer: Consumer) -> None:
        self._last_iteration_s = env.monotonic()
        self._commands.execute_pending(consumer)
        if self._must_rejoin:
            self._must_rejoin, topics = False, self._subscribed
            try:
                self._leave_group(consumer)
            finally:
                self._subscribed = topics
            self._join_group(consumer)
        is_alone = self._incremental and not self._owned and self.assignment is None
        if is_alone and self._idle.is_idle(
            consumer.consumer_group_metadata(), self._last_iteration_s
        ):
            self._publish_assignment(consumer, frozenset())
        match self.flow:
            case BackpressureState.OPEN if self.flight.is_full():
                self.flow, self._held_since = BackpressureState.HELD, self._last_iteration_s
            case BackpressureState.OPEN:
                self._poll(consumer)
            case BackpressureState.HELD:
                self._wait_under_backpressure(consumer)
                self._post_positions(consumer)
            case BackpressureState.PAUSED:
                # Polling continues: other partitions are read, and rebalances are served.
                self._poll(consumer)
                if self.flight.is_below_resume_threshold():
                    self.flow = BackpressureState.OPEN
                    self._resume_congested_partitions(consumer, self.held_back)
                elif drained := self.flight.find_drained_partitions(self.held_back):
                    self._resume_congested_partitions(consumer, drained)

    def _post_positions(self, consumer: Consumer) -> None:
        changed, suspects = self._watch.find_changes(consumer, self._position)
        for partition, offset in suspects.items():
            self._seek_back_to_position(consumer, partition, offset)
        if changed:
            self._post_to_loop(self._report_positions, changed)

    def _wait_under_backpressure(self, consumer: Consumer) -> None:
        woken = self._commands.wake.wait(min(HOLD_POLL_INTERVAL_S, self._limits.hold_s / 4))
        self._commands.wake.clear()
        if self.flight.is_below_resume_threshold():
            self.flow = BackpressureState.OPEN
        elif self._should_pause_for_backpressure():
            self.flow = BackpressureState.PAUSED
            self._pause_congested_partitions(consumer, self._position)
        elif not woken:
            # Rebalances are served where records are taken. One record more does no harm.
            self._deliver_messages(consumer, consumer.consume(1, 0.0))

    def _should_pause_for_backpressure(self) -> bool:
        """Return whether backpressure has lasted long enough to pause partitions.

        Pausing is expensive, because librdkafka discards its prefetched records. The poll thread
        therefore first waits up to ``hold_s`` for the agents to catch up. If some partitions are
        not congested, it waits only ``hold_others_s``, so that those partitions do not starve.
        """
        held_s = env.monotonic() - self._held_since
        if held_s > self._limits.hold_s:
            return True
        is_for_others = (
            held_s > self._limits.hold_others_s or self._timing.room_requested_s > self._held_since
        )
        return is_for_others and len(self._find_congested_partitions(self._position)) < len(
            self._position
        )

    def _find_congested_partitions(self, partitions: Iterable[Partition]) -> frozenset[Partition]:
        """Return the partitions that have too many fetched but unprocessed records."""
        count = len(self._position)
        return frozenset(
            each for each in partitions if self.flight.is_partition_congested(each, count)
        )

    def _pause_congested_partitions(
        self, consumer: Consumer, partitions: Iterable[Partition]
    ) -> None:
        """Pause each of these partitions if it has too many fetched but unprocessed records."""
        crowding = self._find_congested_partitions(partitions) - self.held_back
        if crowding:
            consumer.pause(to_topic_partitions(crowding))
            self.held_back |= crowding

    def _poll(self, consumer: Consumer) -> None:
        """Deliver the available messages; if there are none, wait briefly for some."""
        gathering = self._timing.gathering
        if (wait_s := self._timing.get_wait_s(gathering, env.monotonic())) > 0:
            self._commands.wake.wait(wait_s)
            self._commands.wake.clear()
            return
        if due := self._rotation.rotate(consumer, self._position, self.held_back):
            self._fetch_from_positions(consumer, due)
        size = self.flight.limit_poll(self._limits.poll_records_max, self.flow, len(self._position))
        has_backlog = self.backlog is not None and self._deliver_backlog(consumer, self.backlog)
        timing, messages = self._timing, consumer.consume(size, 0.0)
        is_drained, is_ended = len(messages) < size, timing.try_end(gathering)
        if not (messages or has_backlog or is_ended):
            messages = timing.await_messages(consumer, size, is_started=bool(self._position))
        if was_gathered := is_ended and 0 < len(messages) < size:
            timing.pause_after(gathering)
        self._deliver_messages(consumer, messages)
        self._post_positions(consumer)
        if is_ended and gathering.on_ended is not None:
            self._post_to_loop(gathering.on_ended, was_gathered)
        if is_drained and self._stalls.is_due(self._last_iteration_s):
            fetched = {p: at for p, (at, _) in self._position.items() if p not in self.held_back}
            if self._stalls.check(consumer, fetched, self._last_iteration_s):
                self.rejoin(None)

    def _deliver_backlog(self, consumer: Consumer, backlog: BacklogReader) -> bool:
        """Deliver records at negative offsets, and return whether any partition waits for them."""
        started, bounds = self._position, self._limits
        wanted = {p: at for p, (at, _) in started.items() if at < 0 and p not in self.held_back}
        if not wanted:
            return False
        size = self.flight.limit_poll(bounds.run_records_max, self.flow, len(started))
        try:
            runs, after = backlog.poll(wanted, size, bounds.poll_idle_s / 5)
        except OnceflowError as error:
            self._post_to_loop(self._on_failure, error)
            return False
        for run in runs:
            run.fetch = started[run.partition][1]
        started |= {each: (at, started[each][1]) for each, at in after.items()}
        if runs:
            self._post_runs(consumer, runs, after)
        self._fetch_from_positions(consumer, {each for each, at in after.items() if at >= 0})
        return True

    def _deliver_messages(self, consumer: Consumer, messages: list[Message]) -> None:
        if not messages:
            return
        self._timing.last_message_s = self._last_iteration_s
        batch = split_by_partition(messages)
        for message in batch.errors:
            self._handle_error_message(consumer, message)
        runs: list[RecordRun] = []
        for partition, group in batch.groups.items():
            # A partition that is not started is paused, so that librdkafka delivers none of its
            # records. If it did, they would be read again after the start.
            started = self._position.get(partition)
            if started is None or started[0] < 0:
                continue
            position, generation = started
            new = build_record_runs(partition, group, generation, self._limits.run_records_max)
            first, end = new[0].offsets[0], new[-1].offsets[-1] + 1
            passed = range(self._watch.skip_markers(partition, started), end)
            # A gap is legal, but it may hide records that the log has lost: a seek to the
            # position makes the broker report that.
            if (
                has_rewind(new, position)
                or (first > passed.start and partition in self._unread)
                or has_deleted_gap(consumer, partition, passed, new)
            ):
                self._seek_back_to_position(consumer, partition, first)
                continue
            self._unread.discard(partition)
            self._position[partition] = (end, generation)
            runs += new
        if runs:
            if self._failed_reads:
                self._failed_reads -= Counter(dict.fromkeys(batch.groups, limits.FAILED_READS_MAX))
            self._post_runs(consumer, runs, batch.groups)

    def _post_runs(
        self, consumer: Consumer, runs: list[RecordRun], of: Iterable[Partition]
    ) -> None:
        for run in runs:
            self.flight.count_posted_records(run.partition, len(run), run.size_bytes)
        self._post_to_loop(self._on_runs, runs)
        if self.flow is BackpressureState.PAUSED:
            self._pause_congested_partitions(consumer, of)

    def _get_seek_offset(self, partition: Partition) -> int:
        """Return where a started partition continues. The markers before that may be deleted."""
        return self._watch.skip_markers(partition, self._position[partition])

    def _seek_back_to_position(self, consumer: Consumer, partition: Partition, offset: int) -> None:
        """Seek to a partition's expected position, because librdkafka delivered another offset.

        ``offset`` is the first offset of the dropped records.
        """
        position = self._get_seek_offset(partition)
        self._unread.discard(partition)
        self._moved[partition] += 1
        invariant(
            self._moved[partition] <= limits.SEEK_RETRIES_MAX,
            "INV-EPOCH-3: after a seek, the consumer delivered records from the wrong offset",
            partition=partition,
            position=position,
            offset=offset,
        )
        # Assigning a partition starts a log start query, which the first seek does not cancel. Its
        # retry moves the partition 0.5 s later (librdkafka issues 2256 and 5345). No query is
        # pending after that, so this seek takes effect.
        seek_with_retry(consumer, {partition: position})

    def _handle_error_message(self, consumer: Consumer, message: Message) -> None:
        error = message.error()
        if error is None:
            return
        where = "consume"
        if message.topic() is not None:
            where += f" {message.topic()}[{message.partition()}] at {message.offset()}"
        if error.code() == KafkaError._AUTO_OFFSET_RESET:
            partition = Partition(str(message.topic()), message.partition() or 0)
            self._halted.add(partition)
            if partition not in self._position:
                # The partition is not started; its placeholder position was deleted from the log.
                return
            if (position := self._get_seek_offset(partition)) != message.offset():
                self._restart_fetchers(consumer)
            else:
                reason = str(classify_error(error, where))
                self._post_to_loop(self._on_failure, OffsetOutOfRange(reason, partition, position))
            return
        self._needs_new_client |= is_instance_id_unreleased(error)
        failure = classify_error(error, where)
        # A client reports most of these errors only once; a new one shows whether they last.
        self._needs_new_client |= isinstance(failure, ConfigError) and not failure.is_lasting
        disconnected_s = max(self.connection.last_s, self._client_log.last_disconnect_s)
        since_loss_s = env.monotonic() - max(self._session_lost_s, disconnected_s)
        if is_instance_id_fenced(error) and since_loss_s < _LATE_S_MAX:
            self._needs_new_client = True
            failure = Unreachable(
                "Kafka fenced this worker just after it lost a connection or its group session, "
                "probably because one of its own requests arrived late. No data is lost; the "
                "worker rejoins the consumer group"
            )
        if message.topic() is not None and isinstance(
            failure, (OutcomeUnknown, SerializationError)
        ):
            # Reading has no effect, and the client reads again half a second later.
            partition = Partition(str(message.topic()), message.partition() or 0)
            self._failed_reads[partition] += 1
            if self._failed_reads[partition] < limits.FAILED_READS_MAX:
                failure = Unreachable(f"{failure}. The read will be retried")
        self._post_to_loop(self._on_failure, failure)

    def _restart_fetchers(self, consumer: Consumer) -> None:
        """Make librdkafka fetch halted partitions again, by reassigning them.

        librdkafka halts a partition when the requested offset is no longer in the log. It then
        refuses to seek in that partition, so only a new assignment helps.
        """
        again = sorted(self._halted if self._incremental else self._owned)
        self._halted.clear()
        offsets = {each: at for each in self._position if (at := self._get_seek_offset(each)) >= 0}
        starts = [TopicPartition(*each, offsets.get(each, OFFSET_BEGINNING)) for each in again]
        if self._incremental:
            consumer.incremental_unassign(to_topic_partitions(again))
        assign_partitions(consumer, starts, is_incremental=self._incremental)
        self._unread.update(again)
        idle = [p for p in again if p in self.held_back or p not in offsets]
        consumer.pause(to_topic_partitions(idle))

    def _resume_congested_partitions(self, consumer: Consumer, due: frozenset[Partition]) -> None:
        """Resume the partitions in ``due``, which were paused for backpressure.

        Each partition continues after its last delivered record.
        """
        resumed = self._position.keys() & due
        self.held_back -= due
        self._fetch_from_positions(consumer, resumed)

    def _fetch_from_positions(self, consumer: Consumer, partitions: AbstractSet[Partition]) -> None:
        if self._halted & partitions:
            self._restart_fetchers(consumer)
        offsets = {each: at for each in partitions if (at := self._get_seek_offset(each)) >= 0}
        if in_backlog := partitions - offsets.keys():
            consumer.pause(to_topic_partitions(in_backlog))
        seek_with_retry(consumer, offsets)
        resume_and_wake_fetcher(consumer, offsets.keys() - self.held_back)

    # Rebalance callbacks, called by librdkafka inside ``consume`` and ``close``.

    @unwrap_kafka_error_from_system_error()
    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        added = from_topic_partitions(partitions)
        self._must_rejoin = bool(self._subscribed) and self._is_stale_assignment(added)
        if self._stopping or self._must_rejoin or not self._subscribed:
            self._decline_assignment(consumer)
            return
        # Any position will do, since the partitions are paused at once and seeked later. The
        # committed offset must not be requested: a pending transaction would block that.
        starts = [TopicPartition(t, n, OFFSET_BEGINNING) for t, n in sorted(added)]
        assign_partitions(consumer, starts, is_incremental=self._incremental)
        self._owned = self._owned | added if self._incremental else added
        consumer.pause(starts)
        self._unread |= added
        self._publish_assignment(consumer, added)

    def _decline_assignment(self, consumer: Consumer) -> None:
        """Decline an assignment that arrives while this member is leaving the group."""
        # While the consumer is closing, librdkafka may start to reject group calls at any moment.
        with contextlib.suppress(KafkaException):
            assign_partitions(consumer, [], is_incremental=self._incremental)

    def _publish_assignment(self, consumer: Consumer, added: frozenset[Partition]) -> None:
        self._idle.reset()
        self.assignment = PartitionAssignment(
            number=next(self._numbers),
            partitions=self._owned,
            added=added,
            group_metadata=consumer.consumer_group_metadata(),
            member_id=consumer.memberid() or "",
            subscribed=self._subscribed,
        )
        self._post_to_loop(self._on_assigned, self.assignment)

    @unwrap_kafka_error_from_system_error()
    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        assigned = from_topic_partitions(partitions) & self._owned  # Others were declined.
        self._release_partitions(
            from_topic_partitions(partitions), self._on_revoked, self._limits.revoke_s
        )
        self._unassign(consumer, assigned)

    @unwrap_kafka_error_from_system_error()
    def _on_partitions_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        if self._is_static_member and not consumer.memberid():  # a fenced member keeps its id
            self._session_lost_s = env.monotonic()
        assigned = from_topic_partitions(partitions) & self._owned
        self._release_partitions(
            from_topic_partitions(partitions), self._on_lost, self._limits.lost_s
        )
        self._unassign(consumer, assigned)

    def _unassign(self, consumer: Consumer, partitions: frozenset[Partition]) -> None:
        if self._incremental:
            consumer.incremental_unassign(to_topic_partitions(partitions))
        else:
            consumer.unassign()

    def _release_partitions(
        self,
        released: frozenset[Partition],
        callback: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        timeout_s: float,
    ) -> None:
        if released & self._owned and not self._loop.is_closed():
            self._wait_for_callback(callback(released), timeout_s, released)
        for partition in released:
            self._position.pop(partition, None)
            self._generation.pop(partition, None)
        self._owned -= released
        self._halted -= released
        self.held_back -= released
        self.assignment = None

    def _wait_for_callback(
        self,
        coroutine: Coroutine[object, object, None],
        timeout_s: float,
        released: frozenset[Partition],
    ) -> None:
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        env.wait_for_any([future], timeout_s)
        if not future.done():
            future.cancel()
            if self.on_overdue is not None:
                self._post_to_loop(self.on_overdue, released)
            self._post_to_loop(
                self._on_failure,
                TransactionAborted(
                    "revoked partitions were handed over without a release, because releasing "
                    f"them took longer than {timeout_s} s. The broker rejects any later commit for "
                    "them, and their next owner fences this worker first. No data is lost. Check "
                    "what is blocking the event loop"
                ),
            )
            return
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._post_to_loop(self._on_failure, error)

    def _post_to_loop(self, call: Callable[..., object], argument: object) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(call_reporting_errors, call, argument, self._on_failure)
