"""The topology driver's log in memory, and clients that use it in place of Kafka's.

``MemoryLog`` has topics, records and committed offsets. Only committed records stand in it. They
get consecutive offsets, because no control records are between them. It is used by the event loop
and by the threads of the engine, so each operation takes the lock. It models no broker: nothing
here fails, is fenced, or comes late.

Each client has only the methods that the engine calls of Kafka's client. ``MemoryPoll``,
the consumer, keeps what the engine relies on: an assigned partition delivers nothing before
``start_at``, each start is a fetch generation, and no more is in flight than the settings allow.
One worker owns all partitions, so there is one assignment, or one more for each topic that is
subscribed later.

Must not import confluent_kafka.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.clients.client_factories import Makers
from onceflow.errors import NameRefused, TopologyError
from onceflow.ids import Partition
from onceflow.kafka.admin import ABSENT, Group, TopicDescription, Watermarks
from onceflow.kafka.backpressure import Flight, Flow
from onceflow.kafka.changelog_reader import LOG_END, LOG_START
from onceflow.kafka.configuration import ClientConfig, Hooks
from onceflow.kafka.hanging_transactions import Survey
from onceflow.kafka.idempotent_producer import Delivery
from onceflow.kafka.membership import Assignment
from onceflow.kafka.offsets import Committed
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.producer import EndOutcome, EndResult
from onceflow.kafka.records import Headers, Run
from onceflow.kafka.threads import deliver

if TYPE_CHECKING:
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.intake.record_intake import Intake


class Record(NamedTuple):
    """A committed record, as `TopologyDriver.outputs` returns it.

    Args:
        key: The encoded key, or None.
        value: The encoded value, or None for a tombstone.
        timestamp: Seconds since the Unix epoch.
        headers: A list of `(name, value)` pairs, which may be empty.
        partition: The partition number.
        offset: The offset in the partition.
    """

    key: bytes | None
    value: bytes | None
    timestamp: float
    headers: list[tuple[str, bytes | None]]
    partition: int
    offset: int


class Entry(NamedTuple):
    """A record to be added to the log; if its partition is None, the key chooses one."""

    topic: str
    key: bytes | None
    value: bytes | None
    partition: int | None = None
    timestamp_ms: int | None = None
    headers: Headers | None = None


class MemoryLog:
    """Topics and the offsets of one group.

    Attributes:
        on_change: called after records were added, on whichever thread added them.
        ahead_ms: how far the time of the test is ahead of the wall clock.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = _ignore
        self.ahead_ms = 0
        self._arrived: list[tuple[str, Record]] = []
        self._lock = threading.Lock()
        self._topics: dict[str, TopicDescription] = {}
        self._configs: dict[str, dict[str, str]] = {}
        self._records: dict[Partition, list[Record]] = {}
        self._starts: dict[Partition, int] = {}
        """Where partitions begin that do not begin at 0."""
        self._offsets: dict[Partition, Committed] = {}
        self._keyless = 0

    def create(self, name: str, count: int, config: Mapping[str, str]) -> TopicDescription:
        """Make a topic; one that exists stays as it is."""
        with self._lock:
            if name not in self._topics:
                self._topics[name] = TopicDescription(name, f"id-{name}", count, 1)
                self._configs[name] = dict(config)
                self._records.update({Partition(name, number): [] for number in range(count)})
            return self._topics[name]

    def topic(self, name: str) -> TopicDescription | None:
        """Describe a topic; None if there is none."""
        return self._topics.get(name)

    def begin_at(self, starts: Mapping[Partition, int]) -> None:
        """Let partitions that are still empty begin at these offsets."""
        self._starts.update(starts)

    def all_partitions(self) -> frozenset[Partition]:
        """Return every partition of every topic."""
        return frozenset(self._records)

    def config(self, name: str) -> dict[str, str]:
        """Return the settings with which a topic was made."""
        return self._configs[name]

    def partitions(self, topic: str) -> list[Partition]:
        """Return the partitions of a topic; none if it does not exist."""
        description = self._topics.get(topic)
        count = 0 if description is None else description.partition_count
        return [Partition(topic, number) for number in range(count)]

    def add(
        self, entries: Iterable[Entry], offsets: Mapping[Partition, Committed]
    ) -> list[tuple[int, int]]:
        """Add records and offsets at once; returns partition number and offset of each record."""
        with self._lock:
            places = [self._place(entry) for entry in entries]
            self._offsets.update(offsets)
        self.on_change()
        return places

    def _place(self, entry: Entry) -> tuple[int, int]:
        count = self._topics[entry.topic].partition_count
        number = entry.partition
        if number is None or number < 0:  # -1 is any, as for Kafka's clients
            number = partition_for(entry.key, count)
        if number is None:
            number = self._keyless % count
            self._keyless += 1
        records = self._records[Partition(entry.topic, number)]
        timestamp_ms = entry.timestamp_ms
        if timestamp_ms is None:
            timestamp_ms = self.now_ms()
        offset = self._starts.get(Partition(entry.topic, number), 0) + len(records)
        record = Record(
            entry.key, entry.value, timestamp_ms / 1000, list(entry.headers or []), number, offset
        )
        records.append(record)
        self._arrived.append((entry.topic, record))
        return number, offset

    def now_ms(self) -> int:
        """Return the time of the test, in ms since 1970; brokers would use it for timestamps."""
        return int(time.time() * 1000) + self.ahead_ms

    def records(self, topic: str) -> list[Record]:
        """Return the records of a topic, partition by partition."""
        return [record for each in self.partitions(topic) for record in self._records[each]]

    def arrived(self, start: int) -> list[tuple[str, Record]]:
        """Return the records of all topics from a place on, in the order of arrival."""
        return self._arrived[start:]

    def end(self, partition: Partition) -> int:
        """Return the offset that the next record gets."""
        return self._starts.get(partition, 0) + len(self._records[partition])

    def read(self, partition: Partition, offset: int, records_max: int, fetch: int) -> Run | None:
        """Return the records from an offset on as a run, or None if there are none."""
        first = max(0, offset - self._starts.get(partition, 0))
        records = self._records[partition][first : first + records_max]
        if not records:
            return None
        headers: list[Headers | None] = [record.headers or None for record in records]
        return Run(
            partition,
            [record.offset for record in records],
            [record.key for record in records],
            [record.value for record in records],
            [round(record.timestamp * 1000) for record in records],
            headers if any(headers) else None,
            sum(len(record.key or b"") + len(record.value or b"") for record in records),
            fetch,
        )

    def open_reader(self, positions: Mapping[Partition, int]) -> MemoryReader:
        """Return a reader of these partitions."""
        return MemoryReader(self, positions)

    def committed(self, partition: Partition) -> Committed:
        """Return the committed offset and marker of a partition."""
        return self._offsets.get(partition, Committed(None, ""))


def _ignore() -> None:
    """The first ``on_change``: nothing reads yet."""


_COMMITTED = EndResult(EndOutcome.COMMITTED, spent=False, elapsed_s=0.0)
_ABORTED = EndResult(EndOutcome.ABORTED, spent=False, elapsed_s=0.0)
_READ_WAIT_S = 0.01


def makers(log: MemoryLog) -> Makers:
    """Return the functions that make clients of ``log``; these share no class with Kafka's."""

    def admin(config: ClientConfig) -> Any:
        del config
        return MemoryAdmin(log)

    def plain(config: ClientConfig) -> Any:
        del config
        return MemoryProducer(log, asyncio.get_running_loop())

    def transactional(
        config: ClientConfig, transactional_id: str, timeout_ms: int, hooks: Hooks
    ) -> Any:
        del config, transactional_id, timeout_ms, hooks
        return MemoryTransactions(log)

    def offsets(config: ClientConfig) -> Any:
        del config
        return MemoryOffsets(log)

    def readers(config: ClientConfig, admin: object) -> Any:
        del config, admin
        return MemoryReaders(log)

    async def prefetch(admin: Any, _names: object) -> None:
        await admin.cluster_id()

    def next_timestamps(
        config: ClientConfig, positions: Mapping[Partition, int], timeout_s: float
    ) -> dict[Partition, int | None]:
        del config, timeout_s
        runs = {partition: log.read(partition, at, 1, 0) for partition, at in positions.items()}
        return {
            each: None if run is None else run.kafka_timestamps[0] for each, run in runs.items()
        }

    async def describe_group(admin: Any, name: str) -> Group:
        del admin, name
        return Group(ABSENT, (), None)

    async def find_blocked(*_: object) -> Survey:
        return Survey()

    return Makers(
        admin,
        plain,
        transactional,
        offsets,
        readers,
        next_timestamps,
        describe_group,
        find_blocked,
        prefetch,
    )


def _as_bytes(given: Any) -> bytes | None:
    """Return a key or value as the client of Kafka would write it, or raise TypeError."""
    if given is None or given.__class__ is bytes:
        return given
    return given.encode() if isinstance(given, str) else bytes(memoryview(given))


class MemoryAdmin:
    """Topics and ends of the log."""

    bound_s = silent_s = 0.0
    client = None

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    async def cluster_id(self) -> str:
        """Return the name of the only cluster there is."""
        return "memory"

    async def topics(self, names: Iterable[str]) -> dict[str, TopicDescription]:
        """Describe topics; those that do not exist are left out."""
        found = {name: self._log.topic(name) for name in names}
        return {name: topic for name, topic in found.items() if topic is not None}

    async def partitions(self) -> frozenset[Partition]:
        """Return every partition of every topic."""
        return self._log.all_partitions()

    async def topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the settings of existing topics."""
        return {name: self._log.config(name) for name in names}

    async def create_topic(
        self,
        name: str,
        partition_count: int,
        *,
        replication_factor: int = -1,
        config: Mapping[str, str] | None = None,
    ) -> TopicDescription:
        """Make a topic.

        Raises:
            NameRefused: Kafka would take its name for that of another topic.
            TopologyError: it exists with another number of partitions.
        """
        del replication_factor
        for other in {each.topic for each in self._log.all_partitions()} - {name}:
            if other.replace(".", "_") == name.replace(".", "_"):
                raise NameRefused(
                    f"Kafka cannot create the topic {name} because its name collides with {other}. "
                    "Rename one of them."
                )
        topic = self._log.create(name, partition_count, config or {})
        if topic.partition_count != partition_count:
            raise TopologyError(
                f"Topic {name} has a partition count of {topic.partition_count}, but the app needs "
                f"{partition_count}. Nothing was changed. The worker would not start on a real "
                "Kafka cluster either: use the same partition count for both, or use another topic."
            )
        return topic

    async def watermarks(self, partitions: Iterable[Partition]) -> dict[Partition, Watermarks]:
        """Return start and end of each partition."""
        return {each: Watermarks(0, self._log.end(each)) for each in partitions}

    async def end_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the end of each partition."""
        return {each: self._log.end(each) for each in partitions}

    async def last_stable_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the end of each partition: nothing in the log is undecided."""
        return {each: self._log.end(each) for each in partitions}

    async def delete_records(self, before: Mapping[Partition, int]) -> dict[Partition, int]:
        """Keep the records: a test reads them, and they are few."""
        return dict.fromkeys(before, 0)

    def close(self) -> None:
        """Do nothing: there are no threads to end."""


class MemoryOffsets:
    """Committed offsets; none is ever pending."""

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    async def committed(
        self, group: str, partitions: Iterable[Partition], *_how: object
    ) -> dict[Partition, Committed]:
        """Return the committed offset and marker of each partition."""
        del group
        return {each: self._log.committed(each) for each in partitions}

    def connect(self, _group: str) -> None:
        """Do nothing: there is no coordinator to find."""

    async def replace_invalid_note(self, *_witness: object) -> None:
        """Do nothing: no earlier version has written to this log."""

    def close(self) -> None:
        """Do nothing: there are no threads to end."""


class _Placed(NamedTuple):
    place: tuple[int, int]

    def partition(self) -> int:
        return self.place[0]

    def offset(self) -> int:
        return self.place[1]


class MemoryTransactions:
    """A transactional producer: its records enter the log together, when it commits."""

    queued = 0

    def __init__(self, log: MemoryLog) -> None:
        self._log = log
        self._entries: list[Entry] = []
        self._reports: dict[int, Callable[[object, _Placed], None]] = {}
        self._offsets: dict[Partition, Committed] = {}

    def begin(self) -> None:
        """Begin with nothing."""
        self._entries, self._reports, self._offsets = [], {}, {}

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        on_delivery: Callable[[object, _Placed], None] | None = None,
    ) -> None:
        """Add a record.

        Raises:
            TypeError: key or value is neither bytes nor text, as the client of Kafka has it.
        """
        key, value = _as_bytes(key), _as_bytes(value)
        if on_delivery is not None:
            self._reports[len(self._entries)] = on_delivery
        self._entries.append(Entry(topic, key, value, partition, timestamp_ms, headers))

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
    ) -> int:
        """Add many records; returns their number, for all are taken."""
        times_ms = [-1] * len(keys) if timestamps_ms is None else timestamps_ms
        for key, value, at_ms in zip(keys, values, times_ms, strict=True):
            self._entries.append(Entry(topic, key, value, partition, at_ms if at_ms >= 0 else None))
        return len(keys)

    def savepoint(self) -> Callable[[], bool]:
        """Return a function that takes back later records without headers, partition or report."""
        records, reports = len(self._entries), len(self._reports)

        def roll_back() -> bool:
            is_held = all(e.partition is e.headers is None for e in self._entries[records:])
            if is_held and len(self._reports) == reports:
                del self._entries[records:]
            return len(self._entries) == records

        return roll_back

    def poll(self) -> int:
        """Serve nothing: reports are made by the commit."""
        return 0

    def init(self, timeout_s: float) -> None:
        """Do nothing: there is no producer to fence."""

    def flush(self, timeout_s: float) -> None:
        """Do nothing: no record waits."""

    def send_offsets(
        self, offsets: Sequence[tuple[Partition, int, str]], group_metadata: object
    ) -> None:
        """Put offsets into the transaction."""
        del group_metadata
        for partition, offset, metadata in offsets:
            self._offsets[partition] = Committed(offset, metadata)

    def commit_transaction(self, timeout_s: float) -> EndResult:
        """Put records and offsets into the log, then report where the records are."""
        del timeout_s
        places = self._log.add(self._entries, self._offsets)
        for index, report in self._reports.items():
            report(None, _Placed(places[index]))
        self.begin()
        return _COMMITTED

    def abort_transaction(self, timeout_s: float) -> EndResult:
        """Drop records and offsets."""
        del timeout_s
        self.begin()
        return _ABORTED

    def destroy(self) -> None:
        """Drop what is open."""
        self.begin()


class MemoryProducer:
    """A producer without transactions: what it sends is in the log at once."""

    queued = 0

    def __init__(self, log: MemoryLog, loop: asyncio.AbstractEventLoop) -> None:
        self._log = log
        self._loop = loop

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
    ) -> asyncio.Future[Delivery]:
        """Send one record; raises as `MemoryTransactions.produce`."""
        entry = Entry(topic, _as_bytes(key), _as_bytes(value), partition, timestamp_ms, headers)
        [(number, offset)] = self._log.add([entry], {})
        future: asyncio.Future[Delivery] = self._loop.create_future()
        future.set_result(Delivery(topic, number, offset, timestamp_ms or 0))
        return future

    async def flush(self, timeout_s: float) -> None:
        """Do nothing: no record waits."""

    async def stop(self) -> None:
        """Do nothing: there are no threads to end."""


class MemoryReaders:
    """Opens readers of the log."""

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    def connect(self) -> None:
        """Do nothing: there is no consumer to create."""

    def open(self, positions: Mapping[Partition, int], _watermarks: object) -> MemoryReader:
        """Return a reader of these partitions."""
        return self._log.open_reader(positions)

    def close(self) -> None:
        """Do nothing: there are no threads to end."""


class MemoryReader:
    """Reads partitions from given positions on; used on a thread of the engine."""

    def __init__(self, log: MemoryLog, positions: Mapping[Partition, int]) -> None:
        self._log = log
        self.high_watermarks = {each: log.end(each) for each in positions}
        starts = {LOG_START: dict.fromkeys(positions, 0), LOG_END: self.high_watermarks}
        self._position = {
            each: starts[wanted][each] if wanted in starts else wanted
            for each, wanted in positions.items()
        }

    def poll(self, max_records: int, timeout_s: float) -> list[Run]:
        """Read some records; waits a moment if there are none."""
        runs: list[Run] = []
        for partition, position in self._position.items():
            run = self._log.read(partition, position, max_records, 0)
            if run is not None:
                runs.append(run)
                self._position[partition] = run.offsets[-1] + 1
        if not runs:
            time.sleep(min(timeout_s, _READ_WAIT_S))
        return runs

    def position(self, partition: Partition) -> int:
        """Return the next offset to read."""
        return self._position[partition]

    def remaining(self) -> int:
        """Return how much is left up to the high watermarks."""
        return sum(max(0, end - self._position[p]) for p, end in self.high_watermarks.items())

    def close(self) -> None:
        """Do nothing: there are no threads to end."""


_MEMBER = "driver"


class MemoryPoll:
    """Replaces the poll thread; made and used on the event loop.

    Attributes:
        owned: all partitions of the subscribed topics.
        heartbeat_age_s: always 0: there is no thread that could be stuck.
        flight: records handed over and not finished.
        held_back: always none: all partitions wait if too much is in flight.
    """

    heartbeat_age_s = 0.0
    held_back: frozenset[Partition] = frozenset()

    def __init__(self, log: MemoryLog, inflow: Intake, membership: Membership) -> None:
        settings = inflow.context.settings
        self.owned: frozenset[Partition] = frozenset()
        self.flight = Flight(settings.in_flight_records, int(settings.in_flight_bytes))
        self._run_records_max = settings.run_records
        self._log = log
        self._inflow = inflow
        self._membership = membership
        self._loop = asyncio.get_running_loop()
        # Next offset to deliver and fetch generation of each started partition.
        self._started: dict[Partition, tuple[int, int]] = {}
        self._generations = count(1)
        self._assignments = count(1)
        self._subscribed = frozenset[Partition]()
        self._is_due = False
        log.on_change = self._changed

    def commit_beside(self, place: object) -> None:
        """Do nothing: the one log has no coordinators that could be old."""

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Own the partitions of these topics, except those that a test has taken away."""
        subscribed = frozenset(each for topic in topics for each in self._log.partitions(topic))
        added = subscribed - self._subscribed
        if not added:
            return
        self._subscribed = subscribed
        owned = self.owned = (self.owned & subscribed) | added
        assignment = Assignment(next(self._assignments), owned, added, _MEMBER, _MEMBER)
        self._loop.call_soon(self._membership.on_assigned, assignment)

    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]:
        """Let partitions deliver from these offsets on."""
        generation = next(self._generations)
        for partition, offset in offsets.items():
            self._started[partition] = (offset, generation)
        self._deliver_soon()
        return _at_once(generation)

    @property
    def flow(self) -> Flow:
        """Whether records are delivered at this moment."""
        return Flow.HELD if self.flight.is_full() else Flow.OPEN

    @property
    def started(self) -> frozenset[Partition]:
        """Partitions that deliver."""
        return frozenset(self._started)

    def is_at_end(self, partition: Partition) -> bool:
        """Return whether everything of a partition was delivered."""
        started = self._started.get(partition)
        return started is not None and started[0] >= self._log.end(partition)

    def pause(self, partitions: Iterable[Partition]) -> None:
        """Stop partitions; what they delivered is no longer current."""
        for partition in partitions:
            self._started.pop(partition, None)

    def is_current(self, run: Run) -> bool:
        """Return whether a run was read after the last start of its partition."""
        started = self._started.get(run.partition)
        return started is not None and started[1] == run.fetch

    def account(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Record that a run is finished or dropped."""
        self.flight.finish(partition, records, size_bytes)
        self._deliver_soon()

    async def leave(self) -> None:
        """Do nothing: to stop is enough, as for a member without a name."""

    async def stop(self, _bound_s: float) -> None:
        """Give all partitions back."""
        self._started.clear()
        if self.owned:
            await self._membership.on_revoked(self.owned)
            self.owned = frozenset()

    def _changed(self) -> None:
        """Note that the log has new records; called on any thread."""
        self._loop.call_soon_threadsafe(self._deliver_soon)

    def _deliver_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        """Hand over a run of each partition that has records; repeat while there are any."""
        self._is_due = False
        for partition in list(self._started):
            if self.flight.is_full():
                break
            if partition not in self._started:
                continue  # a run before it was the reason to pause it
            offset, generation = self._started[partition]
            run = self._log.read(partition, offset, self._run_records_max, generation)
            if run is not None:
                self.flight.post(partition, len(run), run.size_bytes)
                self._started[partition] = (run.offsets[-1] + 1, generation)
                self._deliver_soon()
                # One by one, so that all records of a partition at its end have been handed over.
                deliver(self._inflow.on_runs, [run], self._inflow.context.fail)


async def _at_once(generation: int) -> int:
    return generation
