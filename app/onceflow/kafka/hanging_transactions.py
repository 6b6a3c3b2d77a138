"""Finds and completes transactions that a Kafka bug has left hanging (KAFKA-20734).

A transaction coordinator logs its decision to commit or abort, and then writes a transaction marker
into each partition. Because of the bug, it skips a partition that has no leader at that moment. The
records in that partition stay invisible. If the same producer later ends another transaction there,
the old records get the outcome of that later transaction.

The search has four steps, from cheapest to most expensive. Each step examines only the results of
the previous step.

1. Find the partitions that may have been without a leader: those whose leader epoch has changed,
   and those with a single in-sync replica, which may not know of the change yet.
2. Keep the partitions whose last stable offset does not advance. Steps 1 and 2 need no additional
   ACL.
3. Find this application's producers with an open transaction in such a partition. If the
   coordinator does not list the partition in the producer's current transaction, the open
   transaction is hanging.
4. Read the decision from the newest records of one partition of ``__transaction_state``. No admin
   request returns it, because the coordinator remembers only the last transaction of each id.

The repair writes the missing marker in a single atomic request. It does not fence any producer.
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
from onceflow.ids import ListenerAddress, Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import (
    CONSUMER_OFFSETS_TOPIC,
    LATEST,
    parse_acl_operations,
)
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.transaction_admin import (
    ProducerWithOpenTxn,
    TransactionAdmin,
    parse_txn_log_record,
)
from onceflow.public_names import repr_error

TRANSACTION_LOG: Final = "__transaction_state"

_IS_COMMIT: Final = {2: True, 3: False}
"""Maps a state code in Kafka's transaction log to whether the transaction commits.

PrepareCommit (2) maps to True, and PrepareAbort (3) maps to False.
"""

_BLOCKED_S: Final = 1.0
"""How long to wait for a partition's last stable offset to reach the end of the log.

A partition that takes longer may have a hanging transaction.
"""

_POLL_S: Final = 0.05
"""The pause between two requests for last stable offsets."""

_FIRST_TAIL_RECORDS: Final = 64
"""How many records to read at first when looking up a hanging transaction's outcome.

They are read from the end of a ``__transaction_state`` partition.
"""


class BlockedPartition(NamedTuple):
    """The leader and replication details of a partition that may have a hanging transaction.

    Such a partition may have been without a leader, and its last stable offset is stuck before the
    end of the log.
    """

    broker: ListenerAddress
    leader_epoch: int
    in_sync_replicas: int


class BlockedPartitionsReport(NamedTuple):
    """The result of a search for partitions with hanging transactions.

    Attributes:
        blocked: The partitions that may have a hanging transaction.
        leaderless: The partitions that could not be checked, because they have no leader.
        denied: The topics that could not be checked, because the ACLs hide them.
    """

    blocked: Mapping[Partition, BlockedPartition] = {}
    leaderless: Collection[Partition] = ()
    denied: Collection[str] = ()


async def find_blocked_partitions(
    admin: KafkaAdmin, group: str, topics: Collection[str], cleared: dict[Partition, int]
) -> BlockedPartitionsReport:
    """Return the partitions that may have a hanging transaction.

    A partition is suspect if it may have been without a leader, and its last stable offset does
    not catch up with its end offset within a short wait.

    Args:
        admin: Sends the requests.
        group: The consumer group. In ``__consumer_offsets``, only the partition of this group
            is examined.
        topics: The topics to examine.
        cleared: Maps each partition to the last leader epoch in which it was found healthy. A
            missing entry counts as 0. A partition that is still in that epoch is skipped, unless
            its leader is the only in-sync replica. This function updates the dict.
    """
    described, denied = await admin.run_request(
        "describe topics", partial(_describe_topics, sorted(topics))
    )
    replicas = {
        Partition(name, each.id): each
        for name, topic in described.items()
        for each in topic.partitions
        if name != CONSUMER_OFFSETS_TOPIC
        or each.id == coordinator_partition_for(group, len(topic.partitions))
    }
    leaderless = {p for p, each in replicas.items() if each.leader is None or each.leader.id < 0}
    ends = await admin.run_request(
        "list offsets", partial(_fetch_log_ends, sorted(replicas.keys() - leaderless))
    )
    # A broker that resumes after a pause briefly reports its old leader epochs. Other brokers may
    # have ended transactions meanwhile, and skipped the partitions that had no other replica.
    brokers = {r.id for t in described.values() for each in t.partitions for r in each.replicas}
    lagging = [
        p
        for p, end in ends.items()
        if end.leader_epoch != cleared.get(p, 0) or (len(replicas[p].isr) == 1 and len(brokers) > 1)
    ]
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
            _get_broker_address(replicas[p].leader), ends[p].leader_epoch, len(replicas[p].isr)
        )
        for p in lagging
    }
    return BlockedPartitionsReport(blocked, leaderless, denied)


async def has_transaction_log(admin: KafkaAdmin) -> bool:
    """Return whether the cluster has the topic ``__transaction_state``.

    Apache Kafka has this topic, but Redpanda does not. If the ACLs hide the topic, it is assumed to
    exist.
    """
    return any(
        await admin.run_request("describe topics", partial(_describe_topics, [TRANSACTION_LOG]))
    )


def _describe_topics(
    names: list[str], client: Any, timeout_s: float
) -> tuple[dict[str, Any], list[str]]:
    """Describe topics, and return the pair (descriptions by name, denied topic names).

    A topic is denied if ACLs forbid describing it. Topics that do not exist are left out.
    """
    described: dict[str, Any] = {}
    denied: list[str] = []
    futures = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    for name, future in futures.items():
        try:
            described[name] = client.await_result(future, timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                denied.append(name)
            elif error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
    return described, denied


def _fetch_log_ends(
    partitions: list[Partition], client: Any, timeout_s: float
) -> dict[Partition, Any]:
    """Return the high watermark and the leader epoch of each partition."""
    if not partitions:
        return {}
    specs = {TopicPartition(*each): LATEST for each in partitions}
    ends = {
        Partition(row.topic, row.partition): client.await_result(future, timeout_s)
        for row, future in client.list_offsets(specs, request_timeout=timeout_s).items()
    }
    if any(each.offset < 0 for each in ends.values()):
        raise Unreachable("list offsets: a broker became unavailable during the request")
    return ends


def _get_broker_address(broker: Any) -> ListenerAddress:
    return ListenerAddress(broker.host, broker.port)


def coordinator_partition_for(name: str, partition_count: int) -> int:
    """Return the partition to which Kafka hashes a group id or transactional id.

    Pass the partition count of ``__consumer_offsets`` for a group id, or of ``__transaction_state``
    for a transactional id.
    """
    found = 0
    for each in memoryview(name.encode("utf-16-le")).cast("H"):
        found = (31 * found + each) & 0xFFFFFFFF
    # Kafka's `Utils.abs` of Java's signed hash, which is 0 for the lowest value.
    return (min(found, 2**32 - found) & 0x7FFFFFFF) % partition_count


class HangingTxnRepairLimits(NamedTuple):
    """The limits of one attempt to repair hanging transactions.

    ``time_s`` limits the duration. ``log_bytes`` limits the bytes of ``__transaction_state`` that
    are read per transactional id.
    """

    time_s: float
    log_bytes: int


@dataclass
class HangingTxnRepair:
    """One attempt to complete hanging Kafka transactions by writing their missing markers.

    Attributes:
        ids: A pattern for the transactional ids whose transactions this repair may complete.
        hanging: The partitions in which a hanging transaction was found.
        ended: Maps each repaired partition to True if its transaction was committed, or False if it
            was aborted.
        failures: The errors that prevented partitions from being examined or repaired.
    """

    admin: KafkaAdmin
    config: ClientConfig
    ids: re.Pattern[str]
    budget: HangingTxnRepairLimits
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
                        await self._complete_transactions(brokers, blocked)
        except OnceflowError as error:
            self.failures.append(error)
        except Exception as error:  # noqa: BLE001 - a failed repair must never end a worker
            self.failures.append(
                Unreachable(f"The repair of hanging transactions failed: {repr_error(error)}")
            )

    async def _complete_transactions(
        self, brokers: TransactionAdmin, blocked: Mapping[Partition, BlockedPartition]
    ) -> None:
        leaders = {partition: each.broker for partition, each in blocked.items()}
        suspects = await self._find_producers_with_hanging_txns(brokers, leaders)
        # A transaction that ended between the two requests for a suspect is no longer open now.
        hanging = await self._confirm_txns_still_hanging(brokers, suspects)
        self.hanging = {each.partition for each in hanging}
        for name in sorted(set(hanging.values())):
            producers = {each: name for each in hanging if hanging[each] == name}
            decisions = await self._read_commit_decisions(name, producers)
            for producer in producers:
                # A running worker may have written to the partition again in the meantime.
                if not await self._confirm_txns_still_hanging(brokers, {producer: name}):
                    continue
                if producer not in decisions:
                    self.failures.append(
                        self._build_outcome_not_found_error(name, producer.partition)
                    )
                    continue
                await brokers.write_transaction_marker(producer, is_commit=decisions[producer])
                self.ended[producer.partition] = decisions[producer]

    async def _find_producers_with_hanging_txns(
        self, brokers: TransactionAdmin, leaders: Mapping[Partition, ListenerAddress]
    ) -> dict[ProducerWithOpenTxn, str]:
        """Find this application's producers that may have a hanging transaction.

        The result maps each producer to its transactional id.
        """
        producers: list[ProducerWithOpenTxn] = []
        for partition, broker in leaders.items():
            try:
                producers += await brokers.fetch_open_producers(partition, broker)
            except ConfigError as error:
                self.failures.append(error)
        if not producers:
            return {}
        cluster = await self.admin.run_request(
            "list brokers", lambda client, s: client.metadata(CONSUMER_OFFSETS_TOPIC, s)
        )
        producer_ids = {each.producer_id for each in producers}
        suspects: dict[ProducerWithOpenTxn, str] = {}
        for broker in cluster.brokers.values():
            current = await brokers.fetch_transactions(
                _get_broker_address(broker), producer_ids, self.ids
            )
            for each in producers:
                transaction = current.get(each.producer_id)
                # The partition's leader reports an open transaction, but the coordinator disagrees.
                if transaction is not None and each.partition not in transaction.partitions:
                    suspects[each] = transaction.transactional_id
        return suspects

    async def _confirm_txns_still_hanging(
        self, brokers: TransactionAdmin, suspects: Mapping[ProducerWithOpenTxn, str]
    ) -> dict[ProducerWithOpenTxn, str]:
        again = await self._find_producers_with_hanging_txns(
            brokers, {each.partition: each.broker for each in suspects}
        )
        return {each: name for each, name in again.items() if each in suspects}

    async def _read_commit_decisions(
        self, name: str, producers: Collection[ProducerWithOpenTxn]
    ) -> dict[ProducerWithOpenTxn, bool]:
        """Look up in ``__transaction_state`` whether hanging transactions were committed.

        ``name`` is the transactional id. The result maps each producer to True for a commit, or
        False for an abort. A producer is left out if its decision is not found.
        """
        described, _ = await self.admin.run_request(
            "describe topics", partial(_describe_topics, [TRANSACTION_LOG])
        )
        topic = described.get(TRANSACTION_LOG)
        if topic is None or "READ" not in (
            parse_acl_operations(topic.authorized_operations) or {"READ"}
        ):
            raise ConfigError(
                f"A transaction of {name} is hanging. Finding out whether it was committed needs "
                f"the Read ACL on {TRANSACTION_LOG}."
            )
        log = Partition(TRANSACTION_LOG, coordinator_partition_for(name, len(topic.partitions)))
        low, high = (await self.admin.fetch_watermarks([log]))[log]
        count, left_bytes = _FIRST_TAIL_RECORDS, self.budget.log_bytes
        while True:
            start = max(low, high - count)
            states, left_bytes = await asyncio.to_thread(
                self._scan_transaction_log, log, start, name, producers, left_bytes
            )
            if len(states) == len(producers) or start == low or left_bytes < 0:
                return {p: _IS_COMMIT[state] for p, state in states.items() if state in _IS_COMMIT}
            count *= 4

    def _scan_transaction_log(
        self,
        log: Partition,
        start: int,
        name: str,
        producers: Collection[ProducerWithOpenTxn],
        left_bytes: int,
    ) -> tuple[dict[ProducerWithOpenTxn, int], int]:
        """Find the last logged state of each producer's open transaction.

        Args:
            log: The partition of ``__transaction_state`` to read.
            start: The offset from which to read to the end.
            name: The transactional id. Records of other ids are ignored.
            producers: The producers to look for.
            left_bytes: How many bytes may still be read.

        Returns:
            The state code for each producer that was found, and what remains of ``left_bytes``.
            If the byte limit is exceeded, the dict is empty, because an unread record might
            supersede the states found so far.
        """
        states: dict[ProducerWithOpenTxn, int] = {}
        wanted = name.encode()
        for runs, _ in read_to_end(self.config, log, start, "read_uncommitted"):
            for run in runs:
                left_bytes -= run.size_bytes
                for key, value in zip(run.keys, run.values, strict=True):
                    # A key is a version and a length, followed by the transactional id.
                    if key is not None and value is not None and key[4:] == wanted:
                        producer_id, state, partitions = parse_txn_log_record(value)
                        states |= {
                            each: state
                            for each in producers
                            if each.producer_id == producer_id and each.partition in partitions
                        }
            if left_bytes < 0:
                return {}, left_bytes  # A later record might supersede what was found.
        return states, left_bytes

    def _build_outcome_not_found_error(self, name: str, partition: Partition) -> ConfigError:
        return ConfigError(
            f"A transaction of {name} is hanging in {partition.topic}-{partition.number}, but its "
            f"outcome was not found within {self.budget.log_bytes >> 20} MiB of {TRANSACTION_LOG}, "
            "which Kafka may have compacted. The transaction was left open."
        )
