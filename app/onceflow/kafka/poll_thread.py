"""The poll thread: the one owner of the consumer, on a thread of its own.

Decides when records are fetched, when partitions are paused, and in which order assignment,
positions and records reach the event loop. Everything that touches the consumer happens on this
thread. The event loop reaches it by ``Commands``, which are carried out in order, between two
polls. The thread reaches the loop by ``call_soon_threadsafe`` alone, so that the loop sees
assignments, revocations and runs in the order in which they happened here.

Theory of operation:

- A partition is assigned *paused* at a harmless position. It delivers nothing until ``start_at``
  names its offset. ``start_at`` gives the partition a new fetch generation at once on the loop's
  side; the thread then seeks, and every run read afterwards has that generation. ``is_current``
  recognises older runs that are still under way, and the engine drops them.
- Back-pressure counts records and bytes handed over and not yet ``account``ed. Above the high mark
  the thread first only waits (``Flow.HELD``), because pausing throws prefetched data away; if that
  lasts, it pauses all partitions and goes on polling (``Flow.PAUSED``), until half is done.
- The position of a started partition is known here (last delivered offset + 1, or the offset where
  it was started). Every resume seeks to it, so that exactness does not depend on the positions that
  librdkafka remembers across pauses and rebalances.

- librdkafka may move a partition after its assignment to the beginning of the log, or forward over
  records that the log has lost. What arrives below the position is dropped, and the partition is
  seeked again; so it is at the first gap, because Kafka reports lost records only to a fetch at
  exactly our position. Assigning at a number is no way out: where the log begins above it, the
  partition cannot be seeked any more (librdkafka #2961).

- A member with a name can fence itself. If a request to join arrives after the one that repeated
  it, or a commit after the member got a new id, Kafka takes one of them for another process. So a
  member that has just lost a connection or its session joins again when it is fenced.

Must not decide anything about transactions, and must not import anything above this room.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import suppress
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
    OutcomeUnknown,
    SerializationError,
    TransactionAborted,
    Unreachable,
    invariant,
)
from onceflow.ids import GroupProtocol, Partition
from onceflow.kafka.backpressure import DEFAULT_BOUNDS, Bounds, Flight, Flow
from onceflow.kafka.blocking_requests import OFFSETS
from onceflow.kafka.configuration import Settings
from onceflow.kafka.errors import (
    Connection,
    DisconnectLog,
    OffsetOutOfRange,
    classified,
    classify,
    is_name_held,
    is_name_taken,
    unmasked,
)
from onceflow.kafka.membership import JOIN_AGAIN_S, Assignment, IdleMember, partitions_of
from onceflow.kafka.poll_commands import Command, Commands
from onceflow.kafka.records import Run, runs_of, split
from onceflow.kafka.threads import deliver
from onceflow.observe.logs import keeping_keys

_NO_RECORDS_TIME = 2**62
"""Milliseconds after which no record is stamped; a broker answers from its index's last entries."""


def bare(partitions: Iterable[Partition]) -> list[TopicPartition]:
    """Convert partitions to the library's form, without positions."""
    return [TopicPartition(topic, number) for topic, number in partitions]


def seek(consumer: Consumer, offsets: Mapping[Partition, int]) -> None:
    deadline = env.monotonic() + limits.SEEK_S_MAX
    for (topic, number), offset in offsets.items():
        while True:
            try:
                consumer.seek(TopicPartition(topic, number, offset))
                break
            except KafkaException as error:
                # The partition's fetcher does not run yet; librdkafka calls that a wrong state.
                if env.monotonic() > deadline:
                    raise Unreachable(
                        f"cannot seek to offset {offset} in {topic}[{number}]: "
                        f"{error.args[0].str()}. No records were read from this partition"
                    ) from error
                env.sleep(0.002)


def let_deliver(consumer: Consumer, partitions: Iterable[Partition]) -> None:
    """Resume partitions, and have them fetched now.

    A fetching thread of librdkafka that had nothing to fetch sleeps for a second; neither a
    resume nor a seek wakes it (measured; confluent-kafka-go issue 630 shows the same). A
    request to the partitions' brokers does: it asks for offsets of a time that no record has.
    """
    resumed = bare(partitions)
    if not resumed:
        return
    consumer.resume(resumed)
    asked = [TopicPartition(each.topic, each.partition, _NO_RECORDS_TIME) for each in resumed]
    # The answer is of no use, and without one the partitions deliver a second later.
    with suppress(KafkaException):
        consumer.offsets_for_times(asked, limits.FETCH_WAKE_S)


_JOIN_S_MAX = 3.0
"""How long a member that is stopped while it joins waits for the answer, so that it can leave."""

_LATE_S_MAX = 60.0
"""How late a request may arrive after its connection or session was lost: the client's timeout.
A member that is fenced later than this shares its name with another process, and leaves."""


class PollThread:
    """Owns the consumer. Created and used on the event loop; see the module's theory.

    Everything given here is called on the event loop, in the order it happened.

    Args:
        config: result of ``consumer_config``.
        loop: the event loop.
        on_runs: gets the runs of each poll.
        on_assigned: gets each assignment; its added partitions wait for ``start_at``.
        on_revoked: coroutine function; the partitions are given up when it ends, or after
            ``Bounds.revoke_s``.
        on_lost: the same for partitions that are gone already; waited for ``Bounds.lost_s``.
        on_failure: gets a classified error, or any error that ended the thread.
        bounds: sizes and times.

    Attributes:
        on_overdue: set before ``start``; partitions are given up although ``on_revoked`` or
            ``on_lost`` did not end in time, or could not even begin because the loop was busy.
            Called before the next ``on_assigned``.
        is_outdated: set before ``start``; tells of the first assignment, on the thread, whether it
            is by the topics that the last process of this member's name read.
        assignment: the present one; None before the first, and between giving up and the next.
        flight: the work that is handed over and not accounted; for metrics.
        connection: the errors of the client's connections; for health.
        flow: state of the back-pressure; for metrics.
        held_back: the partitions that are not read because so much of them is in flight.
    """

    def __init__(
        self,
        config: Settings,
        *,
        loop: asyncio.AbstractEventLoop,
        on_runs: Callable[[list[Run]], object],
        on_assigned: Callable[[Assignment], object],
        on_revoked: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        on_lost: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        on_failure: Callable[[BaseException], object],
        bounds: Bounds = DEFAULT_BOUNDS,
    ) -> None:
        self._loop = loop
        self._on_runs = on_runs
        self._on_assigned = on_assigned
        self._on_revoked = on_revoked
        self._on_lost = on_lost
        self._on_failure = on_failure
        self.on_overdue: Callable[[frozenset[Partition]], object] | None = None
        self.is_outdated: Callable[[frozenset[Partition]], bool] | None = None
        self._bounds = bounds
        self._incremental = config["group.protocol"] == GroupProtocol.CONSUMER.value
        self._is_named = "group.instance.id" in config and not self._incremental
        self._is_misplaced = False
        self.connection = Connection(config.get("error_cb"))
        self._settings = {**config, "error_cb": self.connection}
        self._client_log = DisconnectLog(self._settings)
        self._commands = Commands()
        self._noted_s = float("-inf")
        self._thread: Thread | None = None
        self._stopping = False
        self._turned = env.monotonic()
        self.flight = Flight(bounds.flight_records_max, bounds.flight_bytes_max)
        # Present fetch generation of each started partition; set on the loop's side.
        self._generation: dict[Partition, int] = {}
        self._generations = count(1)
        # From here on only the thread uses these.
        self.flow = Flow.OPEN
        self.held_back: frozenset[Partition] = frozenset()
        self._held_since = 0.0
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
        self.assignment: Assignment | None = None
        self._idle = IdleMember()
        self._subscribed: list[str] = []
        self._needs_new_client = False
        self._session_lost_s = float("-inf")
        self._waits_since = self._turned
        self._numbers = count(1)

    @property
    def heartbeat_age_s(self) -> float:
        """Seconds since the thread last turned its loop. If large, it is stuck: fail the worker."""
        return env.monotonic() - self._turned

    def start(self) -> None:
        """Start the thread. Nothing is fetched before ``subscribe`` and ``start_at``."""
        self._thread = env.start_thread(keeping_keys(self._main), "onceflow-poll")

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group with these topics, replacing an earlier subscription."""
        names = sorted(topics)

        def act(consumer: Consumer) -> None:
            self._subscribed = names
            self._join(consumer)

        await self._commands.add(act, "subscribe").answered()

    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]:
        """Let these assigned partitions deliver from these offsets on, and only from there.

        What they deliver is current from this call on, in the order of calls. Awaiting the result
        waits until the thread took the positions, which may be as long as a revocation lasts: the
        code that has to answer the revocation must not wait here. Partitions that were given up
        meanwhile are left out; their revocation is on its way.

        Returns:
            The fetch generation of everything these partitions deliver from then on.
        """
        generation = next(self._generations)
        for partition, offset in offsets.items():
            invariant(
                offset >= 0,
                "INV-EPOCH-2: a partition must start at an explicit offset",
                partition=partition,
                offset=offset,
            )
            self._generation[partition] = generation
        wanted = dict(offsets)

        def act(consumer: Consumer) -> None:
            mine = {p: offset for p, offset in wanted.items() if p in self._owned}
            self._position.update({p: (offset, generation) for p, offset in mine.items()})
            for partition in mine:
                self._moved[partition] = 0
            if self._halted & mine.keys():
                self._fetch_again(consumer)
            with self._replacing_client("start_at"):
                seek(consumer, mine)
                let_deliver(consumer, mine.keys() - self.held_back)

        return self._started(self._commands.add(act, "start_at"), generation)

    async def _started(self, command: Command, generation: int) -> int:
        await command.answered()
        return generation

    @property
    def started(self) -> frozenset[Partition]:
        """Partitions that deliver, or are about to."""
        return frozenset(self._generation)

    def pause(self, partitions: Iterable[Partition]) -> None:
        """Stop these partitions; their earlier runs are not current. ``start_at`` restarts them.

        Returns at once; the thread follows later.
        """
        stopped = frozenset(partitions)
        for partition in stopped:
            self._generation.pop(partition, None)

        def act(consumer: Consumer) -> None:
            running = [p for p in stopped if self._position.pop(p, None) is not None]
            consumer.pause(bare(running))

        self._commands.add(act, "pause")

    def is_current(self, run: Run) -> bool:
        """Whether ``run`` was read after the last ``start_at`` of its partition."""
        return self._generation.get(run.partition) == run.fetch

    def account(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Count runs that were handed over as finished or dropped: every run, exactly once."""
        self.flight.finish(partition, records, size_bytes)
        if self.flow is not Flow.OPEN and self.flight.is_half_done():
            self._commands.wake.set()

    def post_behind(self, call: Callable[..., object], argument: object) -> None:
        """Call this on the event loop, after all records that were taken until now.

        For callbacks of the client, which it calls while records are taken.
        """
        self._commands.add(lambda _: self._post(call, argument), "post")

    def commit_beside(self, place: TopicPartition) -> None:
        """Begin to commit an offset that is no input's, as this member; from any thread.

        The thread does it, because a call from another one waits while this one polls. For a while
        it polls briefly, so that the next such commit need not wait. May come to nothing.
        """
        self._noted_s = env.monotonic()

        def act(consumer: Consumer) -> None:
            # Kafka would take a commit with the name and without an id for another process's.
            if self.assignment is not None or not self._is_named or consumer.memberid():
                consumer.commit(offsets=[place], asynchronous=True)

        self._commands.add(act, "commit an offset outside a transaction")

    async def leave(self) -> None:
        """Let the group give this member's partitions away now; ``on_revoked`` is called first.

        Closing alone does so only for a member without a name.
        """
        await self._commands.add(self._leave, "leave").answered()

    async def stop(self, bound_s: float = limits.CLOSE_S_MAX) -> None:
        """Leave the group cleanly (``on_revoked`` is called first) and end the thread."""
        self._stopping = True
        self._commands.wake.set()
        deadline = env.monotonic() + bound_s
        # The loop must go on turning meanwhile: the revocation runs on it.
        while self._thread is not None and self._thread.is_alive():
            if env.monotonic() > deadline:
                raise Unreachable(
                    f"the consumer did not close within {bound_s} s. Its partitions will be "
                    "reassigned after the session timeout, and no data is lost"
                )
            await asyncio.sleep(0.005)

    # From here on everything runs on the thread.

    def _main(self) -> None:
        """Loop root of the thread: the error that ends it goes to the engine."""
        try:
            consumer = env.kafka_client(Consumer, self._settings)
        except KafkaException as error:
            self._post(self._on_failure, classify(error.args[0], "consumer"))
            self._commands.end()
            return
        try:
            self._commands.wake.wait()  # Until the first command, the client only connects.
            with unmasked():
                while not self._stopping:
                    with self._replacing_client("consume"):
                        self._turn(consumer)
                    if self._needs_new_client or self._is_cut_off(consumer):
                        consumer = self._join_again(consumer)
        except KafkaException as error:
            self._post(self._on_failure, classify(error.args[0], "consume"))
        except Exception as error:  # noqa: BLE001 - a loop root: it must never end unseen
            self._post(self._on_failure, error)
        finally:
            self._stopping = True
            consumer.close()
            self._position.clear()
            self._commands.end()

    @contextlib.contextmanager
    def _replacing_client(self, doing: str) -> Generator[None]:
        """After a transient error, deliver nothing more, and join again with a new client."""
        try:
            with classified(doing), unmasked():
                yield
        except (Unreachable, TransactionAborted) as error:
            self._position.clear()
            self._needs_new_client = True
            self._post(self._on_failure, error)

    def _join(self, consumer: Consumer) -> None:
        consumer.subscribe(
            self._subscribed, on_assign=self._assigned, on_revoke=self._revoked, on_lost=self._lost
        )

    def _leave(self, consumer: Consumer) -> None:
        """Unsubscribe, and wait until the client has told the group."""
        if not self._is_named:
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

    def _is_of_others(self, assigned: frozenset[Partition]) -> bool:
        """Whether the group gave a member that is back what the last process of its name read.

        It does not look at the new subscription, and would never assign topics that are new.
        """
        is_outdated, self.is_outdated = self.is_outdated, None
        if not self._is_named:
            return False
        if not {partition.topic for partition in assigned} <= {*self._subscribed}:
            return True
        return is_outdated is not None and is_outdated(assigned)

    def _is_cut_off(self, consumer: Consumer) -> bool:
        """Whether the client has forgotten all brokers, and will never look for them again.

        It forgets them when a broker reports that none lives, as a broker does that stood still for
        longer than its session (librdkafka issue 5301, seen with 2.16).
        """
        if self.assignment is not None or not self._subscribed:
            self._waits_since = self._turned
        if self._turned - self._waits_since < limits.JOIN_LOOK_S:
            return False
        self._waits_since = self._turned
        try:
            consumer.list_topics(OFFSETS, timeout=limits.JOIN_ANSWER_S)
        except KafkaException as error:
            # A late answer gives another error: then there is a broker to ask.
            return error.args[0].code() == KafkaError._TRANSPORT
        return False

    def _join_again(self, refused: Consumer) -> Consumer:
        """Join with a new client: one that failed, or whose name was refused, is of no use."""
        self._needs_new_client = False
        topics, self._subscribed = self._subscribed, []  # so that it takes nothing any more
        if self._owned:  # a fenced client reports no loss when it is closed
            self._forget(self._owned, self._on_lost, self._bounds.lost_s)
        self.assignment = None
        refused.close()
        self._subscribed = topics
        env.sleep(JOIN_AGAIN_S)
        consumer = env.kafka_client(Consumer, self._settings)
        self._join(consumer)
        return consumer

    def _turn(self, consumer: Consumer) -> None:
        self._turned = env.monotonic()
        self._commands.carry_out(consumer)
        if self._is_misplaced:
            self._is_misplaced, topics = False, self._subscribed
            try:
                self._leave(consumer)
            finally:
                self._subscribed = topics
            self._join(consumer)
        is_alone = self._incremental and not self._owned and self.assignment is None
        if is_alone and self._idle.is_idle(consumer.consumer_group_metadata(), self._turned):
            self._announce(consumer, frozenset())
        match self.flow:
            case Flow.OPEN if self.flight.is_full():
                self.flow, self._held_since = Flow.HELD, self._turned
            case Flow.OPEN:
                self._deliver(consumer, self._gather(consumer))
            case Flow.HELD:
                self._hold(consumer)
            case Flow.PAUSED:
                # Polling goes on: other partitions are read, and rebalances are served.
                self._deliver(consumer, self._gather(consumer))
                if self.flight.is_half_done():
                    self.flow = Flow.OPEN
                    self._resume(consumer)

    def _hold(self, consumer: Consumer) -> None:
        woken = self._commands.wake.wait(min(limits.HOLD_LOOK_S, self._bounds.hold_s / 4))
        self._commands.wake.clear()
        if self.flight.is_half_done():
            self.flow = Flow.OPEN
        elif self._lasts():
            self.flow = Flow.PAUSED
            self._hold_back(consumer, self._position)
        elif not woken:
            # Rebalances are served where records are taken. One record more does no harm.
            self._deliver(consumer, consumer.consume(1, 0.0))

    def _lasts(self) -> bool:
        """Whether so much has been in flight for so long that partitions are to be paused."""
        held_s = env.monotonic() - self._held_since
        if held_s > self._bounds.hold_s:
            return True
        is_for_others = held_s > self._bounds.hold_others_s
        return is_for_others and len(self._crowding(self._position)) < len(self._position)

    def _crowding(self, partitions: Iterable[Partition]) -> frozenset[Partition]:
        """Return those of which so much is in flight that others have to wait."""
        count = len(self._position)
        return frozenset(each for each in partitions if self.flight.is_crowded_by(each, count))

    def _hold_back(self, consumer: Consumer, partitions: Iterable[Partition]) -> None:
        """Pause those of these partitions that have too much in flight."""
        crowding = self._crowding(partitions) - self.held_back
        if crowding:
            consumer.pause(bare(crowding))
            self.held_back |= crowding

    def _gather(self, consumer: Consumer) -> list[Message]:
        """Take the records that have arrived; if there are none, wait for the next ones."""
        size = self._bounds.poll_records_max
        messages = consumer.consume(size, 0.0)
        if not messages:
            # A command waits for this to end, and while nothing is started no record can come.
            idle_s = self._bounds.poll_idle_s if self._position else self._bounds.poll_idle_s / 5
            if self._turned - self._noted_s < limits.NOTES_LAST_S:
                idle_s = min(idle_s, limits.NOTE_WAIT_S)
            messages = consumer.consume(1, idle_s)
            if messages:
                messages += consumer.consume(size - 1, self._bounds.poll_linger_s)
        return messages

    def _deliver(self, consumer: Consumer, messages: list[Message]) -> None:
        if not messages:
            return
        batch = split(messages)
        for message in batch.errors:
            self._message_error(consumer, message)
        runs: list[Run] = []
        for partition, group in batch.groups.items():
            # A partition that is not started is paused, so that librdkafka delivers none of its
            # records. If it did, they would be read again after the start.
            started = self._position.get(partition)
            if started is None:
                continue
            position, generation = started
            new = runs_of(partition, group, generation, self._bounds.run_records_max)
            first = new[0].offsets[0]
            # A gap is lawful, but the first one may hide records that the log has lost: a seek to
            # the position makes the broker report that.
            if first < position or (first > position and partition in self._unread):
                self._seek_again(consumer, partition, first)
                continue
            self._unread.discard(partition)
            self._position[partition] = (new[-1].offsets[-1] + 1, generation)
            runs += new
        if runs:
            if self._failed_reads:
                self._failed_reads -= Counter(dict.fromkeys(batch.groups, limits.FAILED_READS_MAX))
            for run in runs:
                self.flight.post(run.partition, len(run), run.size_bytes)
            self._post(self._on_runs, runs)
            if self.flow is Flow.PAUSED:
                self._hold_back(consumer, batch.groups)

    def _seek_again(self, consumer: Consumer, partition: Partition, offset: int) -> None:
        """Go back to where delivery ended; librdkafka has moved to the beginning of the log.

        A seek does not end the query for the beginning that the assignment started. Its answer is
        found outdated, the query is repeated half a second later, and that answer counts
        (librdkafka issues 2256 and 5345). Then none is under way any more.
        """
        position, _ = self._position[partition]
        self._unread.discard(partition)
        self._moved[partition] += 1
        invariant(
            self._moved[partition] <= limits.SEEKS_AGAIN_MAX,
            "INV-EPOCH-3: after a seek, the consumer delivered records from the wrong offset",
            partition=partition,
            position=position,
            offset=offset,
        )
        seek(consumer, {partition: position})

    def _message_error(self, consumer: Consumer, message: Message) -> None:
        error = message.error()
        if error is None:
            return
        where = "consume"
        if message.topic() is not None:
            where += f" {message.topic()}[{message.partition()}] at {message.offset()}"
        if error.code() == KafkaError._AUTO_OFFSET_RESET:
            partition = Partition(str(message.topic()), message.partition() or 0)
            self._halted.add(partition)
            position = self._position.get(partition)
            if position is None:
                # The beginning that nobody asked for was deleted before it was fetched.
                return
            if position[0] != message.offset():
                self._fetch_again(consumer)
            else:
                reason = str(classify(error, where))
                self._post(self._on_failure, OffsetOutOfRange(reason, partition, position[0]))
            return
        self._needs_new_client |= is_name_held(error)
        failure = classify(error, where)
        # A client reports most of these errors only once; a new one shows whether they last.
        self._needs_new_client |= isinstance(failure, ConfigError) and not failure.is_lasting
        disconnected_s = max(self.connection.last_s, self._client_log.last_disconnect_s)
        since_loss_s = env.monotonic() - max(self._session_lost_s, disconnected_s)
        if is_name_taken(error) and since_loss_s < _LATE_S_MAX:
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
        self._post(self._on_failure, failure)

    def _fetch_again(self, consumer: Consumer) -> None:
        """Assign partitions again, at their positions, so that halted fetchers run again."""
        again = sorted(self._halted if self._incremental else self._owned)
        self._halted.clear()
        starts = [
            TopicPartition(*p, self._position[p][0] if p in self._position else OFFSET_BEGINNING)
            for p in again
        ]
        if self._incremental:
            consumer.incremental_unassign(bare(again))
            consumer.incremental_assign(starts)
        else:
            consumer.assign(starts)
        self._unread.update(again)
        idle = [p for p in again if p in self.held_back or p not in self._position]
        consumer.pause(bare(idle))

    def _resume(self, consumer: Consumer) -> None:
        """Resume exactly where delivery ended, whatever position librdkafka remembers."""
        resumed = self._position.keys() & self.held_back
        self.held_back = frozenset()
        seek(consumer, {each: self._position[each][0] for each in resumed})
        let_deliver(consumer, resumed)

    # Rebalance callbacks, called by librdkafka inside ``consume`` and ``close``.

    @unmasked()
    def _assigned(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        added = partitions_of(partitions)
        self._is_misplaced = bool(self._subscribed) and self._is_of_others(added)
        if self._stopping or self._is_misplaced or not self._subscribed:
            self._decline(consumer)
            return
        # Any position will do, since the partitions are paused at once and seeked later. The
        # committed one must not be asked for: a pending transaction would hold the answer back.
        starts = [TopicPartition(t, n, OFFSET_BEGINNING) for t, n in sorted(added)]
        if self._incremental:
            consumer.incremental_assign(starts)
            self._owned |= added
        else:
            consumer.assign(starts)
            self._owned = added
        consumer.pause(starts)
        self._unread |= added
        self._announce(consumer, added)

    def _decline(self, consumer: Consumer) -> None:
        """Take nothing of an assignment that arrives while the group is left.

        Nobody would work on it, and once the consumer is being closed librdkafka refuses questions
        about the group, such as for its metadata, from one moment to the next.
        """
        with contextlib.suppress(KafkaException):
            if self._incremental:
                consumer.incremental_assign([])
            else:
                consumer.assign([])

    def _announce(self, consumer: Consumer, added: frozenset[Partition]) -> None:
        self._idle.busy()
        self.assignment = Assignment(
            number=next(self._numbers),
            partitions=self._owned,
            added=added,
            group_metadata=consumer.consumer_group_metadata(),
            member_id=consumer.memberid() or "",
            subscribed=self._subscribed,
        )
        self._post(self._on_assigned, self.assignment)

    @unmasked()
    def _revoked(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        assigned = partitions_of(partitions) & self._owned  # Others were declined.
        self._forget(partitions_of(partitions), self._on_revoked, self._bounds.revoke_s)
        self._unassign(consumer, assigned)

    @unmasked()
    def _lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        if self._is_named and not consumer.memberid():  # a fenced member keeps its id
            self._session_lost_s = env.monotonic()
        assigned = partitions_of(partitions) & self._owned
        self._forget(partitions_of(partitions), self._on_lost, self._bounds.lost_s)
        self._unassign(consumer, assigned)

    def _unassign(self, consumer: Consumer, partitions: frozenset[Partition]) -> None:
        if self._incremental:
            consumer.incremental_unassign(bare(partitions))
        else:
            consumer.unassign()

    def _forget(
        self,
        given_up: frozenset[Partition],
        tell: Callable[[frozenset[Partition]], Coroutine[object, object, None]],
        bound_s: float,
    ) -> None:
        if given_up & self._owned and not self._loop.is_closed():
            self._wait_for(tell(given_up), bound_s, given_up)
        for partition in given_up:
            self._position.pop(partition, None)
            self._generation.pop(partition, None)
        self._owned -= given_up
        self._halted -= given_up
        self.held_back -= given_up
        self.assignment = None

    def _wait_for(
        self,
        told: Coroutine[object, object, None],
        bound_s: float,
        given_up: frozenset[Partition],
    ) -> None:
        future = asyncio.run_coroutine_threadsafe(told, self._loop)
        env.wait_for_any([future], bound_s)
        if not future.done():
            future.cancel()
            if self.on_overdue is not None:
                self._post(self.on_overdue, given_up)
            self._post(
                self._on_failure,
                TransactionAborted(
                    "revoked partitions were handed over without a release, because releasing "
                    f"them took longer than {bound_s} s. The broker rejects any later commit for "
                    "them, and their next owner fences this worker first. No data is lost. Check "
                    "what is blocking the event loop"
                ),
            )
            return
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._post(self._on_failure, error)

    def _post(self, call: Callable[..., object], argument: object) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(deliver, call, argument, self._on_failure)
