"""Blocking questions to the brokers, with a bound, and the clients that ask them.

A question is repeated while leaders are elected: until the bound, unless the topic does not exist.
A failure is raised as librdkafka raised it; the callers here classify it.

A client is ended explicitly, after its last use. A client that is merely dropped lives until the
garbage collector runs. That may be on the client's own thread, where librdkafka aborts the
process. And requests under way in a dropped client may never be answered.
"""

from __future__ import annotations

import concurrent.futures
from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self, cast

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
from onceflow.kafka.errors import Connection, classified, kind_of

_FIRST_STEP_S = 0.5
"""First bound of a blocking question, doubled each time. A closed client is left within it."""


class Client:
    """An `AdminClient` that can be abandoned while other threads wait for its responses.

    It has all methods of `AdminClient`, without types. ``with`` ends it; no other thread may be
    using it then.
    """

    def __init__(self, config: dict[str, Any]) -> None:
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
        return future.result()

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
                return self.list_topics(**asked, timeout=min(step_s, left_s))
            except KafkaException as error:
                is_over = self._given_up.done() or left_s <= step_s
                if is_over or kind_of(error.args[0]) is not Unreachable:
                    raise
            step_s *= 2


def admin_client(config: ClientConfig, connection: Connection) -> Client:
    """Make an administration client that reports its errors to ``connection``."""
    with classified("administration"):
        return Client(admin_config(config, hooks=Hooks(on_error=connection)))


class SharedClient:
    """The client that several threads use, and its replacement if it does not answer."""

    def __init__(self, config: ClientConfig, connection: Connection) -> None:
        self._config = config
        self._connection = connection
        self._lock = env.lock()
        self._users: Counter[Client] = Counter()
        self._current: Client | None = admin_client(config, connection)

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
            continue
        partitions = topic.partitions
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
    deadline = env.monotonic() + timeout_s
    names = sorted({p.topic for p in specs})
    while True:
        left_s = max(0.1, deadline - env.monotonic())
        try:
            # librdkafka looks for leaders first. In a client that has no connection yet it may do
            # nothing for three seconds then; this question is answered as soon as there is one.
            describe_topics(client, names, left_s)
            return _list_offsets_once(client, specs, left_s, isolation)
        except KafkaException as error:
            if env.monotonic() + _RETRY_S > deadline or not _is_passing(
                client, error.args[0], specs, left_s
            ):
                raise
        except Unreachable:
            if env.monotonic() + _RETRY_S > deadline:
                raise
        env.sleep(_RETRY_S)


def _list_offsets_once(
    client: Any, specs: Mapping[Partition, OffsetSpec], timeout_s: float, isolation: IsolationLevel
) -> dict[Partition, int]:
    if not specs:
        return {}
    asked = client.list_offsets(
        {TopicPartition(p.topic, p.number): spec for p, spec in specs.items()},
        isolation_level=isolation,
        request_timeout=timeout_s,
    )
    found = {
        Partition(row.topic, row.partition): client.answer(future, timeout_s).offset
        for row, future in asked.items()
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
