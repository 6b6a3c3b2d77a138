"""Finds and completes transactions that Kafka has decided but left hanging (KAFKA-20734).

A coordinator logs its decision and then writes a transaction marker into each partition. It skips a
partition that has no leader at that moment, and considers the transaction complete. The records
there stay invisible until the same producer ends another transaction in the partition, and then
share that transaction's outcome.

Each step of the search costs more than the one before it, and runs only on what that one found:

1. The partition's leader epoch has changed, so it may have been without a leader.
2. Its last stable offset does not advance. These two steps need no additional ACL.
3. One of our producers holds it back, although the partition is not part of that producer's current
   transaction. This proves that a transaction hangs.
4. The newest records of one partition of ``__transaction_state`` give the decision. No admin
   request does, because the coordinator remembers only the last transaction of an id.

The repair writes the missing marker. That is a single atomic request, which fences no producer.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException, TopicCollection, TopicPartition

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Address, Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.blocking_requests import LATEST, OFFSETS, operation_names
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.transaction_admin import OpenProducer, TransactionAdmin, parse_logged

TRANSACTION_LOG: Final = "__transaction_state"

_IS_COMMIT: Final = {2: True, 3: False}
"""The decisions among the states in the log: PrepareCommit and PrepareAbort."""

_BLOCKED_S: Final = 1.0
"""How long a last stable offset may lag. The transactions of running workers end sooner."""

_POLL_S: Final = 0.05
"""The pause between two requests for last stable offsets."""

_FIRST_TAIL_RECORDS: Final = 64
"""How many records at the end of the log are searched first; four times as many each next time."""


class BlockedPartition(NamedTuple):
    """A partition in which a transaction stays open after a change of its leader."""

    broker: Address
    leader_epoch: int
    in_sync_replicas: int


class Survey(NamedTuple):
    """The result of `find_blocked`. ``leaderless`` and ``denied`` could not be examined."""

    blocked: Mapping[Partition, BlockedPartition] = {}
    leaderless: Collection[Partition] = ()
    denied: Collection[str] = ()


async def find_blocked(
    admin: Admin, group: str, topics: Collection[str], cleared: dict[Partition, int]
) -> Survey:
    """Return the partitions in which a transaction may hang.

    Args:
        admin: Sends the requests.
        group: Of ``__consumer_offsets``, only the partition of this group is examined.
        topics: The topics to examine.
        cleared: For each partition, the last leader epoch in which nothing was hanging; 0 if it is
            missing. Partitions that are still in that epoch are skipped. It is updated.
    """
    described, denied = await admin.ask("describe topics", partial(_describe, sorted(topics)))
    replicas = {
        Partition(name, each.id): each
        for name, topic in described.items()
        for each in topic.partitions
        if name != OFFSETS or each.id == home(group, len(topic.partitions))
    }
    leaderless = {p for p, each in replicas.items() if each.leader is None or each.leader.id < 0}
    ends = await admin.ask("list offsets", partial(_ends, sorted(replicas.keys() - leaderless)))
    lagging = [p for p, end in ends.items() if end.leader_epoch != cleared.get(p, 0)]
    deadline_s = env.monotonic() + _BLOCKED_S
    while lagging:
        stable = await admin.last_stable_offsets(lagging)
        cleared |= {p: ends[p].leader_epoch for p in lagging if stable[p] >= ends[p].offset}
        lagging = [p for p in lagging if stable[p] < ends[p].offset]
        if not lagging or env.monotonic() >= deadline_s:
            break
        await asyncio.sleep(_POLL_S)
    blocked = {
        p: BlockedPartition(
            _address(replicas[p].leader), ends[p].leader_epoch, len(replicas[p].isr)
        )
        for p in lagging
    }
    return Survey(blocked, leaderless, denied)


async def has_transaction_log(admin: Admin) -> bool:
    """Return whether the brokers may have ``__transaction_state``; Redpanda does not."""
    return any(await admin.ask("describe topics", partial(_describe, [TRANSACTION_LOG])))


def _describe(names: list[str], client: Any, timeout_s: float) -> tuple[dict[str, Any], list[str]]:
    """Return the descriptions of the topics that exist, and the names that the ACLs hide."""
    described: dict[str, Any] = {}
    denied: list[str] = []
    asked = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    for name, future in asked.items():
        try:
            described[name] = client.answer(future, timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                denied.append(name)
            elif error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return described, denied


def _ends(partitions: list[Partition], client: Any, timeout_s: float) -> dict[Partition, Any]:
    """Return the high watermark and the leader epoch of each partition."""
    if not partitions:
        return {}
    specs = {TopicPartition(*each): LATEST for each in partitions}
    ends = {
        Partition(row.topic, row.partition): client.answer(future, timeout_s)
        for row, future in client.list_offsets(specs, request_timeout=timeout_s).items()
    }
    if any(each.offset < 0 for each in ends.values()):
        raise Unreachable("list offsets: a broker became unavailable during the request")
    return ends


def _address(broker: Any) -> Address:
    return Address(broker.host, broker.port)


def home(name: str, partition_count: int) -> int:
    """Return the partition of an internal topic that holds a transactional id or a group."""
    found = 0
    for each in memoryview(name.encode("utf-16-le")).cast("H"):
        found = (31 * found + each) & 0xFFFFFFFF
    # Kafka's `Utils.abs` of Java's signed hash, which is 0 for the lowest value.
    return (min(found, 2**32 - found) & 0x7FFFFFFF) % partition_count


class Budget(NamedTuple):
    """The limits of one repair: its duration, and the bytes that it reads from the log per id."""

    time_s: float
    log_bytes: int


@dataclass
class Repair:
    """One attempt to complete hanging transactions.

    Attributes:
        ids: Matches the transactional ids whose transactions may be completed.
        hanging: The partitions in which a transaction was found to hang.
        ended: The repaired partitions, with whether the transaction was committed.
        failures: Why partitions were not examined or not repaired.
    """

    admin: Admin
    config: ClientConfig
    ids: re.Pattern[str]
    budget: Budget
    hanging: set[Partition] = field(default_factory=set[Partition])
    ended: dict[Partition, bool] = field(default_factory=dict[Partition, bool])
    failures: list[OnceflowError] = field(default_factory=list[OnceflowError])

    async def run(self, blocked: Mapping[Partition, BlockedPartition]) -> None:
        """Repair the partitions that are blocked by a hanging transaction. Never raises."""
        if not blocked:
            return
        try:
            async with asyncio.timeout(self.budget.time_s):
                if await has_transaction_log(self.admin):
                    with closing(TransactionAdmin(self.config)) as brokers:
                        await self._complete(brokers, blocked)
        except OnceflowError as error:
            self.failures.append(error)
        except Exception as error:  # noqa: BLE001 - a failed repair must never end a worker
            self.failures.append(
                Unreachable(f"The repair of hanging transactions failed: {error!r}")
            )

    async def _complete(
        self, brokers: TransactionAdmin, blocked: Mapping[Partition, BlockedPartition]
    ) -> None:
        leaders = {partition: each.broker for partition, each in blocked.items()}
        suspects = await self._suspects(brokers, leaders)
        # A transaction that ended between the two requests for a suspect is no longer open now.
        hanging = await self._confirmed(brokers, suspects)
        self.hanging = {each.partition for each in hanging}
        for name in sorted(set(hanging.values())):
            producers = {each: name for each in hanging if hanging[each] == name}
            decisions = await self._decisions(name, producers)
            for producer in producers:
                # A running worker may have written to the partition again in the meantime.
                if not await self._confirmed(brokers, {producer: name}):
                    continue
                if producer not in decisions:
                    self.failures.append(self._undecided(name, producer.partition))
                    continue
                await brokers.write_marker(producer, is_commit=decisions[producer])
                self.ended[producer.partition] = decisions[producer]

    async def _suspects(
        self, brokers: TransactionAdmin, leaders: Mapping[Partition, Address]
    ) -> dict[OpenProducer, str]:
        """Return our producers that are open in a partition outside their current transaction."""
        producers: list[OpenProducer] = []
        for partition, broker in leaders.items():
            try:
                producers += await brokers.open_producers(partition, broker)
            except ConfigError as error:
                self.failures.append(error)
        if not producers:
            return {}
        cluster = await self.admin.ask(
            "list brokers", lambda client, s: client.metadata(OFFSETS, s)
        )
        producer_ids = {each.producer_id for each in producers}
        suspects: dict[OpenProducer, str] = {}
        for broker in cluster.brokers.values():
            current = await brokers.transactions(_address(broker), producer_ids, self.ids)
            for each in producers:
                transaction = current.get(each.producer_id)
                if transaction is not None and each.partition not in transaction.partitions:
                    suspects[each] = transaction.transactional_id
        return suspects

    async def _confirmed(
        self, brokers: TransactionAdmin, suspects: Mapping[OpenProducer, str]
    ) -> dict[OpenProducer, str]:
        again = await self._suspects(brokers, {each.partition: each.broker for each in suspects})
        return {each: name for each, name in again.items() if each in suspects}

    async def _decisions(
        self, name: str, producers: Collection[OpenProducer]
    ) -> dict[OpenProducer, bool]:
        """Return whether the last transaction of an id in each partition was committed."""
        described, _ = await self.admin.ask(
            "describe topics", partial(_describe, [TRANSACTION_LOG])
        )
        topic = described.get(TRANSACTION_LOG)
        if topic is None or "READ" not in (
            operation_names(topic.authorized_operations) or {"READ"}
        ):
            raise ConfigError(
                f"A transaction of {name} is hanging. Finding out whether it was committed needs "
                f"the Read ACL on {TRANSACTION_LOG}."
            )
        log = Partition(TRANSACTION_LOG, home(name, len(topic.partitions)))
        low, high = (await self.admin.watermarks([log]))[log]
        count, left_bytes = _FIRST_TAIL_RECORDS, self.budget.log_bytes
        while True:
            start = max(low, high - count)
            states, left_bytes = await asyncio.to_thread(
                self._last_states, log, start, name, producers, left_bytes
            )
            if len(states) == len(producers) or start == low or left_bytes < 0:
                return {p: _IS_COMMIT[state] for p, state in states.items() if state in _IS_COMMIT}
            count *= 4

    def _last_states(
        self,
        log: Partition,
        start: int,
        name: str,
        producers: Collection[OpenProducer],
        left_bytes: int,
    ) -> tuple[dict[OpenProducer, int], int]:
        """Read the log from ``start`` to its end; return the states and the remaining budget."""
        states: dict[OpenProducer, int] = {}
        wanted = name.encode()
        for runs, _ in read_to_end(self.config, log, start, "read_uncommitted"):
            for run in runs:
                left_bytes -= run.size_bytes
                for key, value in zip(run.keys, run.values, strict=True):
                    # A key is a version and a length, followed by the transactional id.
                    if key is not None and value is not None and key[4:] == wanted:
                        producer_id, state, partitions = parse_logged(value)
                        states |= {
                            each: state
                            for each in producers
                            if each.producer_id == producer_id and each.partition in partitions
                        }
            if left_bytes < 0:
                return {}, left_bytes  # A later record might supersede what was found.
        return states, left_bytes

    def _undecided(self, name: str, partition: Partition) -> ConfigError:
        return ConfigError(
            f"A transaction of {name} is hanging in {partition.topic}-{partition.number}, but its "
            f"outcome was not found within {self.budget.log_bytes >> 20} MiB of {TRANSACTION_LOG}, "
            "which Kafka may have compacted. The transaction was left open."
        )
