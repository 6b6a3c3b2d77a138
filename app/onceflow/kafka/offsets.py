"""Committed offsets and their metadata: read latest or stable, and committed by a reset.

Decides how the marker of a partition is read. *Latest* shows the last committed value even while a
transaction with a newer one is open; *stable* answers only when none is open, which is what
recovery needs after fencing (exactly-once depends on it: absence is proof only after a fence).
*Proven* is stable, and has every commit that ended before the reading began.

A stable reading alone does not have them. Behind a parted network a coordinator may have been
replaced without knowing it, and goes on telling what it knew. But it cannot commit, because its
replicas follow another one. So a proven reading commits a note for a partition whose offset nobody
uses (`Witness`), and takes an answer only if that has the note, or a later one of another reader.

Rules of the file:

- Earlier versions read the group's offsets for all topics except Kafka's internal ones, and exit
  if any metadata is not a commit marker. So a note is a valid marker that proves nothing.
- An offset for the group's own positions topic is a witness, never an input position. It is
  reported as missing, whatever its metadata. Version c43723ae commits 16 hex digits there.
- Offsets are asked for by consumers that never subscribe, and so never join the group. With an
  administration client librdkafka 2.16 dies of a null pointer whenever a broker answers that it is
  not the group's coordinator: ``rd_kafka_handle_OffsetFetch`` (rdkafka_request.c) then gives an
  operation to the client's consumer group, and an administration client has none.
- A consumer's isolation level decides whether it reads stable, so there is one for each.
- librdkafka silently repeats a stable read while a transaction is open. Only a latest read shows
  whether the coordinator answers at all.
- A broker that has just become the coordinator may answer without the very last commit, until its
  followers have all of its records. Takeovers read after the group's assignment, which the former
  coordinator had written behind all commits of former owners; so these are never missing. A proven
  reading waits, as its note is missing too.
- A consumer is closed by its last user: closing it under a reader would crash.
- A reset commits offsets without being a member of the group. Kafka allows that only while the
  group has no member: ``OffsetCommit`` without member id and generation is refused otherwise. That
  makes a reset safe against a worker that starts at the same moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import closing, contextmanager
from enum import Enum
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from onceflow import limits
from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, Handover, Marker, parse
from onceflow.environment import env, token_hex
from onceflow.errors import DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import POSITIONS_SUFFIX, Incarnation, Partition
from onceflow.kafka.blocking_requests import OFFSETS
from onceflow.kafka.configuration import ClientConfig, Hooks, Isolation, offsets_config
from onceflow.kafka.errors import Connection, classified, classify, kind_of, unmasked
from onceflow.limits import ADMIN_AGAIN_S, ADMIN_S_MAX


class Stability(Enum):
    """How a reading treats open transactions, and former coordinators."""

    LATEST = "latest"
    STABLE = "stable"
    """No open transaction can change it; the broker that answers is believed."""
    PROVEN = "proven"
    """Stable, and with every commit that ended before the reading began."""


_ISOLATION: dict[Stability, Isolation] = {
    Stability.LATEST: "read_uncommitted",
    Stability.STABLE: "read_committed",
}


class Witness(NamedTuple):
    """What a proven reading commits to see whether the broker that answers is the coordinator.

    Attributes:
        partition: whose committed offset nobody uses.
        offset: that is committed for it.
        commit_note: commits as a member of the group, without waiting; from any thread. None: as
            one that is no member, which Kafka allows while the group has none.
    """

    partition: Partition
    offset: int = 0
    commit_note: Callable[[TopicPartition], None] | None = None


INTERNAL_WITNESS = Witness(Partition(OFFSETS, 0))
"""The preferred witness: the topic always exists, and no version takes it for an input."""

_REPLACE_S_MAX = 1.0
"""How long to wait for the replacement of an invalid note. A takeover waits for it."""


class Committed(NamedTuple):
    """Committed offset (the next record to read), or None if there is none, and its metadata."""

    offset: int | None
    metadata: str


class Pending(OnceflowError):  # noqa: N818 - named as the protocol names the state
    """A transaction with offsets of these partitions is open. Reaction: fence its owner, or wait.

    Attributes:
        partitions: those asked for; the broker does not say which of them is held back.
    """

    def __init__(self, group: str, partitions: frozenset[Partition], waited_s: float) -> None:
        super().__init__(
            f"the offsets of group {group} are still pending after {waited_s:.1f} s: an open "
            "transaction includes them, and its outcome is not decided yet. Fence its producer, "
            f"or wait for the transaction timeout. Requested partitions: {sorted(partitions)}"
        )
        self.partitions = partitions


class CommittedOffsets:
    """Reads the committed offsets of groups, from any thread. Costs threads: close it."""

    def __init__(self, config: ClientConfig) -> None:
        self.witness = INTERNAL_WITNESS
        self._config = config
        self._lock = env.lock()
        self._readers: dict[tuple[str, Stability], _Reader] = {}

    def connect(self, group: str) -> None:
        """Create the consumers of a group, which look for its coordinator in the background."""
        for stability in _ISOLATION:
            with self._lent((group, stability)):
                pass

    def close(self) -> None:
        """Close the consumers; idempotent. Reads under way go on, and close theirs themselves."""
        with self._lock:
            readers = list(self._readers.items())
        for key, reader in readers:
            self._retire(key, reader)

    async def committed(
        self,
        group: str,
        partitions: Iterable[Partition],
        stable: Stability = Stability.PROVEN,
        timeout_s: float = 5.0,
        silence_s: float = 0.0,
    ) -> dict[Partition, Committed]:
        """Committed offset and metadata of each partition.

        Raises:
            Pending: not LATEST; an open transaction held the answer back for ``timeout_s``.
        """
        loop = asyncio.get_running_loop()
        wanted = frozenset(partitions)
        return await loop.run_in_executor(
            None, self.read, group, wanted, stable, timeout_s, silence_s
        )

    def read(
        self,
        group: str,
        partitions: frozenset[Partition],
        stable: Stability = Stability.PROVEN,
        timeout_s: float = 5.0,
        silence_s: float = 0.0,
    ) -> dict[Partition, Committed]:
        """Like ``committed``, but blocking."""
        asked = frozenset(p for p in partitions if p.topic != group + POSITIONS_SUFFIX)
        ignored = dict.fromkeys(partitions - asked, Committed(None, ""))
        if not asked:
            return ignored
        if stable is Stability.PROVEN:
            return ignored | self._read_proven(group, asked, timeout_s, silence_s)
        return ignored | self._fetch(group, asked, stable, timeout_s, silence_s)

    async def replace_invalid_note(self, group: str, witness: Witness, timeout_s: float) -> None:
        """Overwrite the witness's metadata if it would make an earlier version exit.

        Best effort: Kafka rejects the commit during a rebalance, and a worker of c43723ae may write
        such metadata again. Call it regularly.
        """
        await asyncio.to_thread(self._replace_invalid_note, group, witness, timeout_s)

    def _replace_invalid_note(self, group: str, witness: Witness, timeout_s: float) -> None:
        def stored() -> str:
            asked = frozenset({witness.partition})
            return self._fetch(group, asked, Stability.LATEST, timeout_s)[
                witness.partition
            ].metadata

        before = stored()
        if _is_valid(before):
            return
        with self._lent((group, Stability.LATEST)) as reader:
            (witness.commit_note or reader.commit_note)(_Proof(witness).new_note())
        # The commit is asynchronous, and the worker may be about to exit.
        end_s = env.monotonic() + _REPLACE_S_MAX
        while stored() == before and env.monotonic() < end_s:
            env.sleep(limits.OFFSETS_AGAIN_S)

    def _fetch(
        self,
        group: str,
        partitions: frozenset[Partition],
        stable: Stability,
        timeout_s: float,
        silence_s: float = 0.0,
    ) -> dict[Partition, Committed]:
        """Read latest or stable offsets as Kafka stores them, including those of witnesses."""
        question = _Question(group, partitions, env.monotonic())
        end_s = question.asked_at_s + timeout_s
        silence_end_s = question.asked_at_s + max(timeout_s, silence_s)
        if stable is Stability.LATEST:
            return self._repeat(question, stable, silence_end_s)
        doubt_s = min(limits.PENDING_DOUBT_S, timeout_s / 2)
        try:
            return self._repeat(question, stable, end_s - doubt_s)
        except Unreachable:
            self._repeat(question, Stability.LATEST, silence_end_s - doubt_s / 2)
        # The coordinator answers. If it came back only just now, it answers a fresh stable read.
        try:
            return self._repeat(question, stable, max(end_s, env.monotonic() + doubt_s / 2))
        except Unreachable as silent:
            raise Pending(group, partitions, timeout_s) from silent

    def _read_proven(
        self, group: str, partitions: frozenset[Partition], timeout_s: float, silence_s: float
    ) -> dict[Partition, Committed]:
        """Read until the answer has a note that was committed meanwhile."""
        key, begun_s = (group, Stability.STABLE), env.monotonic()
        end_s, proof = begun_s + max(timeout_s, silence_s), _Proof(self.witness)
        while True:
            with self._lent(key) as reader:
                if proof.is_new_note_due():
                    if proof.note:
                        self._retire(key, reader)  # It may be this one that asks a former one.
                    (proof.witness.commit_note or reader.commit_note)(proof.new_note())
                try:
                    asked = partitions | {proof.witness.partition}
                    found = self._fetch(group, asked, Stability.STABLE, timeout_s, silence_s)
                except Pending as pending:
                    raise Pending(group, partitions, timeout_s) from pending
                shown = found.pop(proof.witness.partition).metadata
                if proof.is_given(shown, reader):
                    return found
            if env.monotonic() >= end_s:
                raise Unreachable(
                    f"committed offsets of {group}: the broker that responded does not accept "
                    f"commits (tried for {env.monotonic() - begun_s:.1f} s), so it may no longer "
                    "be the group coordinator. Its response may be stale and was not used; no "
                    "data is lost. Check that the brokers can reach each other"
                )
            env.sleep(limits.NOTE_LOOK_S)

    def _repeat(
        self, question: _Question, stable: Stability, end_s: float
    ) -> dict[Partition, Committed]:
        """Ask until there is an answer, at most until ``end_s``: a single request may be lost."""
        key = (question.group, stable)
        attempt_s = limits.OFFSETS_ATTEMPT_S
        with self._lent(key) as reader:
            while (left_s := end_s - env.monotonic()) > 0:
                try:
                    return reader.ask(question.partitions, min(attempt_s, left_s))
                except KafkaException as error:
                    raised: KafkaError = error.args[0]
                    if kind_of(raised) is not Unreachable:
                        doing = f"committed offsets of {question.group}"
                        raise classify(raised, doing) from error
                # Each attempt at a pending offset goes on inside librdkafka until it is closed.
                attempt_s *= 2
                env.sleep(limits.OFFSETS_AGAIN_S)
            # This reader may wait for a former coordinator; the next caller gets a new reader.
            self._retire(key, reader)
            waited_s = round(env.monotonic() - question.asked_at_s, 1)
            raise reader.connection.silence(f"committed offsets of {question.group}", waited_s)

    @contextmanager
    def _lent(self, key: tuple[str, Stability]) -> Generator[_Reader]:
        with self._lock:
            reader = self._readers.get(key)
            if reader is None:
                reader = self._readers[key] = _Reader(self._config, *key)
            reader.users += 1
        try:
            yield reader
        finally:
            with self._lock:
                reader.users -= 1
                is_over = reader.is_retired and not reader.users
            if is_over:
                reader.close()

    def _retire(self, key: tuple[str, Stability], reader: _Reader) -> None:
        """Give the reader to no further caller, and close it when the last user has left."""
        with self._lock:
            if reader.is_retired:
                return
            reader.is_retired = True
            del self._readers[key]
            is_over = not reader.users
        if is_over:
            reader.close()


class _Question(NamedTuple):
    """A request for offsets, and the time when it was made (monotonic)."""

    group: str
    partitions: frozenset[Partition]
    asked_at_s: float


class _Proof:
    """The notes of a proven reading, and what the answers showed of them."""

    def __init__(self, witness: Witness) -> None:
        self.witness = witness
        self.note = ""
        self._again_s = float("-inf")
        self._first: tuple[str, _Reader, int] | None = None

    def is_new_note_due(self) -> bool:
        """Return whether there is no note yet, or the last one seems to be lost."""
        return env.monotonic() >= self._again_s

    def new_note(self) -> TopicPartition:
        """Return another note to be committed."""
        self._again_s = float("inf")
        # Released and without an epoch: a reader fences nobody and commits no sink for it.
        marker = Marker(Incarnation(token_hex(8)), NO_COMMIT_EPOCH, released=Handover.RELEASED)
        self._first, self.note = None, marker.encode()
        return TopicPartition(*self.witness.partition, self.witness.offset, self.note)

    def is_given(self, shown: str, reader: _Reader) -> bool:
        """Return whether an answer proves that its broker commits.

        Another reader's note that was not there at first is as good as the own one, which it may
        have replaced. But then the same client has to have asked, without an error since, after
        which it would have asked another broker.
        """
        if shown == self.note:
            return True
        errors = reader.connection.count
        if self._first is None:
            # From here on, as a busy machine may need longer for the first answer alone.
            self._again_s = env.monotonic() + limits.NOTE_AGAIN_S
            self._first = shown, reader, errors
        before, *source = self._first
        return shown != before and source == [reader, errors] and not reader.is_retired


class _Reader:
    """A consumer that never joins its group."""

    def __init__(self, config: ClientConfig, group: str, stable: Stability) -> None:
        self.connection = Connection()
        self.users = 0
        self.is_retired = False
        hooks = Hooks(on_error=self.connection)
        with classified(f"committed offsets of {group}"):
            self._consumer = env.kafka_client(
                Consumer, offsets_config(config, group, _ISOLATION[stable], hooks=hooks)
            )

    def ask(self, partitions: frozenset[Partition], timeout_s: float) -> dict[Partition, Committed]:
        """Ask once; raises what librdkafka raises, and the first error of a partition."""
        rows = [TopicPartition(p.topic, p.number) for p in sorted(partitions)]
        try:
            answer = self._consumer.committed(rows, timeout=timeout_s)
        finally:
            # Serves the callbacks: log lines, and errors of connections.
            with unmasked():
                self._consumer.poll(0)
        found: dict[Partition, Committed] = {}
        for row in answer:
            if row.error is not None:
                raise KafkaException(row.error)
            offset = row.offset if row.offset >= 0 else None
            found[Partition(row.topic, row.partition)] = Committed(offset, _metadata_of(row))
        return found

    def commit_note(self, place: TopicPartition) -> None:
        """Begin to commit an offset with its metadata; does not wait."""
        self._consumer.commit(offsets=[place], asynchronous=True)

    def close(self) -> None:
        self._consumer.close()


def _is_valid(metadata: str) -> bool:
    try:
        parse(metadata)
    except DataAtRisk:
        return False
    return True


def _metadata_of(row: TopicPartition) -> str:
    try:
        return row.metadata or ""
    except UnicodeDecodeError as error:
        raise DataAtRisk(
            f"the committed offset of {row.topic}[{row.partition}] has metadata that is not valid "
            "UTF-8, so another program commits offsets for this consumer group. Resuming could "
            "lose or duplicate records. Stop that program, then reset the group's offsets to a "
            "position that you have verified. See app/docs/troubleshooting.md."
        ) from error


_REFUSED = frozenset(
    {
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.NON_EMPTY_GROUP,
    }
)
"""How Kafka refuses a commit from outside while a group has members."""


def commit_from_outside(
    config: ClientConfig, group: str, offsets: Mapping[Partition, tuple[int, str]]
) -> None:
    """Commit offsets and metadata of a group that has no members, all of them at once."""
    if not offsets:
        return
    rows = [
        TopicPartition(p.topic, p.number, offset, metadata)
        for p, (offset, metadata) in sorted(offsets.items())
    ]
    connection = Connection()
    doing = f"commit offsets of {group}"
    deadline_s = env.monotonic() + ADMIN_S_MAX
    with classified(doing):
        hooks = Hooks(on_error=connection)
        consumer = env.kafka_client(
            Consumer, offsets_config(config, group, "read_committed", hooks=hooks)
        )
    with closing(consumer):
        while not _is_committed(consumer, rows, doing):
            if env.monotonic() >= deadline_s:
                raise connection.silence(doing, ADMIN_S_MAX)
            env.sleep(ADMIN_AGAIN_S)


def metadata_of_nobody(config: ClientConfig, group: str) -> object:
    """Return what a transaction needs that commits offsets of a group without being a member.

    Kafka takes them even if the group has members: look for these when the offsets are pending.
    """
    with closing(
        env.kafka_client(Consumer, offsets_config(config, group, "read_committed"))
    ) as consumer:
        return consumer.consumer_group_metadata()


def _is_committed(consumer: Consumer, rows: list[TopicPartition], doing: str) -> bool:
    """Commit; return False if no coordinator answered, so that the commit must be repeated."""
    try:
        answer = consumer.commit(offsets=rows, asynchronous=False)
        errors = [row.error for row in answer or () if row.error is not None]
    except KafkaException as raised:
        errors = [raised.args[0]]
    if not errors:
        return True
    error: KafkaError = errors[0]
    if error.code() in _REFUSED:
        raise DataAtRisk(
            f"{doing}: Kafka rejected the commit ({error.name()}), because the consumer group has "
            "active members. No offsets were committed. Stop all workers of the application, wait "
            "until their sessions have timed out (10 s by default), then run the command again."
        )
    if kind_of(error) is not Unreachable:
        raise classify(error, doing)
    return False
