"""Blocking questions to the brokers, with a bound, and the clients that ask them.

A question is repeated while leaders are elected: until the bound, unless the topic does not exist.
A failure is raised as librdkafka raised it; `SharedClient.ask` classifies it.

A client is ended explicitly, after its last use. A client that is merely dropped lives until the
garbage collector runs. That may be on the client's own thread, where librdkafka aborts the
process. And requests under way in a dropped client may never be answered.
"""

from __future__ import annotations

import concurrent.futures
from collections import Counter
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Self, TypeVar, cast

from confluent_kafka import (
    OFFSET_INVALID,
    IsolationLevel,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    OffsetSpec,  # pyright: ignore[reportPrivateImportUsage] - documented, but not listed
)

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig, Hooks, admin_config
from onceflow.kafka.errors import Connection, classified, classify, kind_of

T = TypeVar("T")

_FIRST_STEP_S = 0.5
"""First bound of a blocking question, doubled each time. A closed client is left within it."""


class Client:
    """An `AdminClient` that can be abandoned while other threads wait for its responses.

    It has all methods of `AdminClient`, without types. ``with`` ends it; no other thread may be
    using it then.

    Attributes:
        leaders: the id and the partition leaders of each topic, as `describe_topics` last saw them.
    """

    def __init__(self, config: dict[str, Any], on_answer: Callable[[], object]) -> None:
        self._on_answer = on_answer
        self.leaders: dict[str, tuple[str, list[int]]] = {}
        self._client: Any = env.kafka_client(AdminClient, config)
        self._given_up: concurrent.futures.Future[None] = concurrent.futures.Future()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def __enter__(self) -> Self:
        self._client.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._client.__exit__(*error)

    def give_up(self) -> None:
        """Let all who wait for an answer go on without it."""
        self._given_up.set_result(None)

    def answer(self, future: Any, timeout_s: float) -> Any:
        """Return the answer to a request, or raise the reason why there is none."""
        env.wait_for_any([future, self._given_up], timeout_s + limits.ADMIN_LATE_S)
        if not future.done():
            raise concurrent.futures.TimeoutError
        result = future.result()
        self._on_answer()
        return result

    def metadata(self, topic: str | None, timeout_s: float) -> Any:
        """Return the brokers, the cluster's id, and one topic or all. Blocks.

        ``describe_cluster()`` would ask for no topic. If the brokers know of no living broker then,
        as while the only one is fenced after a pause, librdkafka 2.16 aborts the process.
        """
        deadline, step_s = env.monotonic() + timeout_s, _FIRST_STEP_S
        asked = {} if topic is None else {"topic": topic}
        while True:
            left_s = max(0.1, deadline - env.monotonic())
            try:
                found = self.list_topics(**asked, timeout=min(step_s, left_s))
            except KafkaException as error:
                is_over = self._given_up.done() or left_s <= step_s
                if is_over or kind_of(error.args[0]) is not Unreachable:
                    raise
            else:
                self._on_answer()
                return found
            step_s *= 2


def admin_client(config: ClientConfig, connection: Connection) -> Client:
    """Make an administration client that reports its errors to ``connection``."""
    with classified("administration"):
        settings = admin_config(config, hooks=Hooks(on_error=connection))
        return Client(settings, config.authentication.succeeded)


class SharedClient:
    """The client that several threads use, and its replacement if it does not answer."""

    def __init__(self, config: ClientConfig, connection: Connection) -> None:
        self._config = config
        self._connection = connection
        self._lock = env.lock()
        self._users: Counter[Client] = Counter()
        self._current: Client | None = admin_client(config, connection)

    @property
    def is_closed(self) -> bool:
        return self._current is None

    def ask(self, doing: str, question: Callable[[Any, float], T], timeout_s: float) -> T:
        """Block until the answer or the bound. Each attempt has a new client: an old one may hang.

        A client that was refused in an earlier call is replaced first: that refusal explains no
        failure here, and librdkafka may not report the same refusal to its callback again.
        """
        deadline = env.monotonic() + timeout_s
        with self.lent() as client:
            client.poll(0)
            if self._connection.forget_refusal():
                self.replace(client)
        while True:
            left_s = max(0.1, deadline - env.monotonic())
            with self.lent() as client:
                try:
                    answer = question(client, min(left_s, limits.ADMIN_ATTEMPT_S))
                except KafkaException as error:
                    raised: KafkaError = error.args[0]
                    if kind_of(raised) is not Unreachable and not self.is_closed:
                        raise classify(raised, doing) from error
                    failure: Exception = error
                    if raised.code() >= KafkaError.UNKNOWN:  # Local errors have lower codes.
                        failure = classify(raised, doing)
                        env.sleep(limits.ADMIN_AGAIN_S)
                except (Unreachable, concurrent.futures.TimeoutError) as error:
                    failure = error
                else:
                    self._connection.forget_refusal()
                    return answer
                self._end(client, doing, failure)
                self.replace(client)
                if env.monotonic() >= deadline:
                    if isinstance(failure, Unreachable):
                        raise failure
                    raise self._connection.silence(doing, timeout_s) from failure

    def _end(self, client: Any, doing: str, failure: Exception) -> None:
        """Raise if repeating the request is of no use."""
        if self.is_closed:
            raise concurrent.futures.CancelledError from failure
        # Nobody else serves the client's callbacks, one of which reports refused credentials.
        client.poll(0)
        refused = self._connection.refusal(doing)
        if refused is not None:
            raise refused from failure

    @contextmanager
    def lent(self) -> Generator[Client]:
        """Lend the present client. If it was replaced meanwhile, its last user ends it.

        Raises:
            concurrent.futures.CancelledError: it is closed.
        """
        with self._lock:
            client = self._current
            if client is None:
                raise concurrent.futures.CancelledError
            self._users[client] += 1
        try:
            yield client
        finally:
            with self._lock:
                self._users[client] -= 1
                is_unused = not self._users[client]
                if is_unused:
                    del self._users[client]
                is_left = is_unused and client is not self._current
            if is_left:
                with client:
                    pass

    def replace(self, client: Client) -> None:
        """Lend a new client from now on, unless another thread has replaced this one already."""
        with self._lock:
            if client is self._current:
                self._current = admin_client(self._config, self._connection)

    def close(self) -> None:
        """Let all who wait for an answer go on without it."""
        with self.lent():
            with self._lock:
                self._current = None
                waited_for = list(self._users)
            for client in waited_for:
                client.give_up()


EARLIEST = cast("OffsetSpec", OffsetSpec.earliest())
LATEST = cast("OffsetSpec", OffsetSpec.latest())

OFFSETS = "__consumer_offsets"
"""Kafka's own topic of committed offsets."""

_RETRY_S = 0.05
"""Between repetitions: an election on a healthy cluster takes some ten milliseconds."""


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic as the brokers know it.

    Attributes:
        topic_id: changes when a topic is deleted and made again under the same name.
        replication_factor: number of replicas of partition 0.
        leaderless: numbers of partitions that nobody leads at the moment.
        is_writable: whether we may write to it, as far as the brokers say.
        is_readable: whether the brokers confirm that we may read it, and so commit offsets for it.
    """

    name: str
    topic_id: str
    partition_count: int
    replication_factor: int
    leaderless: tuple[int, ...] = ()
    is_writable: bool = True
    is_readable: bool = False


class Watermarks(NamedTuple):
    """Log start offset, and high watermark as a read_uncommitted client sees it."""

    low: int
    high: int


def is_made_on_demand(client: Any, name: str, timeout_s: float) -> bool:
    """Ask for a missing topic as producers do; return whether the brokers make it by themselves."""
    found = client.metadata(name, timeout_s).topics[name]
    return found.error is None or found.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART


def describe_topics(client: Any, names: list[str], timeout_s: float) -> dict[str, TopicDescription]:
    """Describe topics; those that do not exist are left out.

    DescribeTopics never creates a topic, unlike a metadata request to brokers with automatic
    creation.
    """
    if not names:
        return {}
    asked = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    found: dict[str, TopicDescription] = {}
    for name, future in asked.items():
        try:
            topic = client.answer(future, timeout_s)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
            client.leaders.pop(name, None)
            continue
        partitions = topic.partitions
        leaders = [-1 if p.leader is None else p.leader.id for p in partitions]
        client.leaders[name] = str(topic.topic_id), leaders
        operations = operation_names(topic.authorized_operations)
        found[name] = TopicDescription(
            name=name,
            topic_id=str(topic.topic_id),
            partition_count=len(partitions),
            replication_factor=len(partitions[0].replicas) if partitions else 0,
            leaderless=tuple(p.id for p in partitions if p.leader is None or p.leader.id < 0),
            is_writable=not operations or "WRITE" in operations,
            is_readable=operations is not None and "READ" in operations,
        )
    return found


def list_offsets(
    client: Any,
    specs: Mapping[Partition, OffsetSpec],
    timeout_s: float,
    isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
) -> dict[Partition, int]:
    """Ask for offsets of the log; read_uncommitted, so that open transactions count.

    With read_committed the latest offset is the last stable one, below every open transaction.
    """
    [found] = _list_offsets(client, [specs], timeout_s, isolation)
    return found


def list_watermarks(
    client: Any, partitions: Collection[Partition], timeout_s: float
) -> dict[Partition, Watermarks]:
    """Ask for both ends of partitions, in one round trip."""
    requests = [dict.fromkeys(partitions, EARLIEST), dict.fromkeys(partitions, LATEST)]
    low, high = _list_offsets(client, requests, timeout_s, IsolationLevel.READ_UNCOMMITTED)
    # The two answers are from slightly different moments.
    return {p: Watermarks(min(low[p], high[p]), high[p]) for p in partitions}


def _list_offsets(
    client: Any,
    requests: Sequence[Mapping[Partition, OffsetSpec]],
    timeout_s: float,
    isolation: IsolationLevel,
) -> list[dict[Partition, int]]:
    """Send several requests for the same partitions, and repeat them while that can help."""
    if not requests[0]:
        return [{} for _ in requests]
    deadline = env.monotonic() + timeout_s
    while True:
        left_s = max(0.1, deadline - env.monotonic())
        try:
            asked = _ask_leaders(client, requests, left_s, isolation)
            return [_offsets_in(client, futures, left_s) for futures in asked]
        except KafkaException as error:
            if env.monotonic() + _RETRY_S > deadline or not _is_passing(
                client, error.args[0], requests[0], left_s
            ):
                raise
        except Unreachable:
            if env.monotonic() + _RETRY_S > deadline:
                raise
        env.sleep(_RETRY_S)


def _ask_leaders(
    client: Any,
    requests: Sequence[Mapping[Partition, OffsetSpec]],
    timeout_s: float,
    isolation: IsolationLevel,
) -> list[Any]:
    """Send ListOffsets requests to the current leaders; return the futures of each request.

    librdkafka sends them to the leaders in its cache, however old that is. With an empty cache and
    no connection, it may do nothing for three seconds. Describing the topics refreshes the cache.
    If the leaders are known, the requests do not wait for that, but they are sent again if the
    description shows a change: a deposed leader may still answer, with outdated offsets.
    """

    def send() -> list[Any]:
        return [
            client.list_offsets(
                {TopicPartition(p.topic, p.number): spec for p, spec in specs.items()},
                isolation_level=isolation,
                request_timeout=timeout_s,
            )
            for specs in requests
        ]

    names = sorted({p.topic for p in requests[0]})
    known = [client.leaders.get(name) for name in names]
    asked = send() if all(known) else None
    describe_topics(client, names, timeout_s)
    is_unchanged = known == [client.leaders.get(name) for name in names]
    return asked if asked is not None and is_unchanged else send()


def _offsets_in(client: Any, futures: Any, timeout_s: float) -> dict[Partition, int]:
    found = {
        Partition(row.topic, row.partition): client.answer(future, timeout_s).offset
        for row, future in futures.items()
    }
    unanswered = sorted(p for p, offset in found.items() if offset == OFFSET_INVALID)
    if unanswered:
        # librdkafka hands out its own "no offset", without an error, for partitions whose broker
        # went away while it was asked. Taken for an offset it would look like a truncated log.
        names = ", ".join(f"{p.topic}[{p.number}]" for p in unanswered)
        raise Unreachable(
            f"Kafka returned no offsets for {names}: the broker became unavailable during the "
            "request. No action was taken on the incomplete response. Check the brokers, then "
            "start again."
        )
    return found


def _is_passing(
    client: Any, error: KafkaError, specs: Mapping[Partition, OffsetSpec], timeout_s: float
) -> bool:
    """Whether asking again can help; raises if it cannot because a topic does not exist."""
    if error.code() not in _NO_LEADER:
        return kind_of(error) is Unreachable
    names = sorted({p.topic for p in specs})
    found = describe_topics(client, names, timeout_s)
    for name in names:
        counted = found.get(name)
        numbers = [p.number for p in specs if p.topic == name]
        if counted is None or max(numbers) >= counted.partition_count:
            raise KafkaException(
                KafkaError(
                    KafkaError.UNKNOWN_TOPIC_OR_PART,
                    f"{name} does not exist, or has no partition {max(numbers)}",
                )
            )
    return True


_NO_LEADER = frozenset({KafkaError._NOENT, KafkaError.UNKNOWN_TOPIC_OR_PART})
"""Answers for a topic that does not exist, and for one whose leaders are being elected."""


def operation_names(operations: list[Any] | None) -> frozenset[str] | None:
    """Names of the operations that a broker allows us, such as READ; None if it did not say."""
    return None if operations is None else frozenset(str(each.name) for each in operations)
