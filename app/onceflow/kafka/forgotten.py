"""Ends transactions that Kafka has decided and forgotten to end (KAFKA-20734).

A coordinator notes that a transaction is committed, then writes its end into each partition. A
partition without a leader is left out, and the coordinator calls the transaction complete: its
records stay invisible, and its offsets pending, until the same producer ends another transaction
there. Each stop of a cluster's only broker can do that.

The coordinator's own log still has the decision and the partitions. An empty transaction of the
same producer, with the same end in the same partitions, ends them. That needs the right to read
``__transaction_state``.

A transaction that is open, or about to be ended, is left alone. aiokafka is used because librdkafka
adds a partition to a transaction only with a record.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from typing import Any, Final, NamedTuple, cast

import aiokafka  # pyright: ignore[reportMissingTypeStubs]
import aiokafka.errors  # pyright: ignore[reportMissingTypeStubs]

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog import LOG_START, ChangelogReader, poll_on
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.queries import OFFSETS

_LOG: Final = "__transaction_state"
_PREPARE_COMMIT, _PREPARE_ABORT = 2, 3
_OPEN: Final = frozenset({1, _PREPARE_COMMIT, _PREPARE_ABORT})
"""States of a transaction that is under way, or about to be ended."""


class Noted(NamedTuple):
    """A transaction in the coordinator's log."""

    state: int
    partitions: tuple[Partition, ...]


class _Bytes:
    """Reads a record of the log. Version 1 has short lengths, and tagged fields behind a row."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0
        (self._version,) = self.take(">h")
        if self._version not in {0, 1}:
            raise struct.error(f"version {self._version}")

    def take(self, form: str) -> tuple[Any, ...]:
        found = struct.unpack_from(form, self._data, self._at)
        self._at += struct.calcsize(form)
        return found

    def _short(self) -> int:
        value = shift = 0
        while True:
            (byte,) = self.take("B")
            value |= (byte & 0x7F) << shift
            shift += 7
            if not byte & 0x80:
                return value

    def length(self, form: str) -> int:
        return self._short() - 1 if self._version else cast("int", self.take(form)[0])

    def text(self) -> str:
        return self.take(f"{self.length('>h')}s")[0].decode()

    def row_ends(self) -> None:
        for _ in range(self._short() if self._version else 0):
            self._short()
            self.take(f"{self._short()}s")


def noted(value: bytes) -> Noted:
    """Return what a record of the log says of a transaction."""
    try:
        return _noted(_Bytes(value))
    except (struct.error, UnicodeDecodeError) as error:
        raise ConfigError(
            "This version of onceflow does not support the format of the brokers' transaction log "
            "(__transaction_state), so it did not end any hanging transactions. Upgrade onceflow."
        ) from error


def _noted(data: _Bytes) -> Noted:
    *_, state = data.take(">qhib")
    partitions: list[Partition] = []
    for _ in range(data.length(">i")):
        topic = data.text()
        partitions += [Partition(topic, n) for n in data.take(f">{data.length('>i')}i")]
        data.row_ends()
    return Noted(state, tuple(partitions))


def decided(
    config: ClientConfig,
    log: Iterable[Partition],
    asked: re.Pattern[str],
    unless_open_in: Partition | None = None,
) -> dict[str, dict[Partition, bool]]:
    """Return per transactional id and partition whether its last transaction there was committed.

    Blocks. Ids with an open transaction are left out, and all ids if such a transaction has written
    to ``unless_open_in``.
    """
    last: dict[str, Noted] = {}
    ends: dict[str, dict[Partition, bool]] = {}
    for name, value in _records(config, log):
        if asked.fullmatch(name):
            state, partitions = last[name] = noted(value)
            if state in {_PREPARE_COMMIT, _PREPARE_ABORT}:
                is_commit = state == _PREPARE_COMMIT
                ends.setdefault(name, {}).update(dict.fromkeys(partitions, is_commit))
    if any(each.state in _OPEN and unless_open_in in each.partitions for each in last.values()):
        return {}
    return {name: at for name, at in ends.items() if last[name].state not in _OPEN}


def _records(config: ClientConfig, log: Iterable[Partition]) -> Iterator[tuple[str, bytes]]:
    """Yield the transactional ids of the log with what it says of them."""
    positions = dict.fromkeys(log, LOG_START)
    with closing(ChangelogReader(config, positions, isolation="read_uncommitted")) as reader:
        for run in chain.from_iterable(poll_on(reader)):
            for key, value in zip(run.keys, run.values, strict=True):
                if key is not None and value is not None:
                    yield key[4:].decode(), value  # behind a version and a length


async def end_again(
    config: ClientConfig, name: str, partitions: Iterable[Partition], *, is_commit: bool
) -> None:
    """End whatever a transactional id has open in these partitions. Fences its present producer."""
    producer: Any = aiokafka.AIOKafkaProducer(transactional_id=name, **_reached(config))
    try:
        await producer.start()
        await producer.begin_transaction()
        for topic, number in partitions:
            if topic == OFFSETS:
                # An offset that nobody uses; `offsets.INTERNAL_WITNESS` is the same one.
                await producer.send_offsets_to_transaction(
                    {aiokafka.TopicPartition(OFFSETS, 0): 0}, config.group
                )
            else:
                partition = aiokafka.TopicPartition(topic, number)
                producer._txn_manager.maybe_add_partition_to_txn(partition)
        await (producer.commit_transaction() if is_commit else producer.abort_transaction())
    except aiokafka.errors.KafkaError as error:
        raise Unreachable(f"could not end the open transaction of {name}: {error!r}") from error
    finally:
        await producer.stop()


def home(name: str, partition_count: int) -> int:
    """Return the partition of the coordinators' log that has a transactional id: Java's hash."""
    found = 0
    for each in memoryview(name.encode("utf-16-le")).cast("H"):
        found = (31 * found + each) & 0xFFFFFFFF
    # Kafka's `Utils.abs`: of the signed number, and 0 for the lowest one.
    return (min(found, 2**32 - found) & 0x7FFFFFFF) % partition_count


async def end_forgotten(
    admin: Admin,
    config: ClientConfig,
    names: re.Pattern[str] | str,
    unless_open_in: Partition | None = None,
) -> dict[Partition, bool]:
    """End what Kafka has forgotten to end of the transactions of some transactional ids.

    One id is asked for by itself. For the form of several the whole log is read.

    Ending fences living producers, which costs each of them an epoch. So a caller that waits for a
    partition names it as ``unless_open_in``: an open transaction there explains the wait.

    Returns:
        The partitions, with whether the transaction was committed.

    Raises:
        OnceflowError: as `decided` and `end_again`.
    """
    count = (await admin.topics([_LOG]))[_LOG].partition_count
    homes = [home(names, count)] if isinstance(names, str) else range(count)
    numbers = [Partition(_LOG, number) for number in homes]
    form = re.compile(re.escape(names)) if isinstance(names, str) else names
    ends = await asyncio.to_thread(decided, config, numbers, form, unless_open_in)
    asked = {partition for at in ends.values() for partition in at}
    asked &= await admin.partitions() | {each for each in asked if each.topic == OFFSETS}
    stable, last = await admin.last_stable_offsets(asked), await admin.end_offsets(asked)
    open_at = {each for each in asked if stable[each] < last[each]}
    ended: dict[Partition, bool] = {}
    for name, at in ends.items():
        for is_commit in (True, False):
            left = [each for each in at if each in open_at and at[each] is is_commit]
            if left:
                await end_again(config, name, left, is_commit=is_commit)
                ended |= dict.fromkeys(left, is_commit)
    return ended


def _reached(config: ClientConfig) -> dict[str, Any]:
    """Return how aiokafka reaches the brokers that librdkafka's options describe."""
    options = dict(config.options)
    protocol = options.get("security.protocol", "PLAINTEXT").upper()
    reached: dict[str, Any] = {
        "bootstrap_servers": config.bootstrap_servers.split(","),
        "client_id": config.client_id,
        "security_protocol": protocol,
    }
    if "SSL" in protocol:
        context = ssl.create_default_context(
            cafile=options.get("ssl.ca.location"), cadata=options.get("ssl.ca.pem")
        )
        context.check_hostname = options.get("ssl.endpoint.identification.algorithm") != "none"
        if options.get("enable.ssl.certificate.verification") == "false":
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if "ssl.certificate.location" in options:
            context.load_cert_chain(
                options["ssl.certificate.location"],
                options.get("ssl.key.location"),
                options.get("ssl.key.password"),
            )
        reached["ssl_context"] = context
    if "SASL" in protocol:
        mechanism = options.get("sasl.mechanism") or options.get("sasl.mechanisms", "GSSAPI")
        if not mechanism.startswith(("PLAIN", "SCRAM")):
            raise ConfigError(
                "the repair of hanging transactions does not support the SASL mechanism "
                f"{mechanism}, only PLAIN and SCRAM"
            )
        reached["sasl_mechanism"] = mechanism
        reached["sasl_plain_username"] = options.get("sasl.username")
        reached["sasl_plain_password"] = options.get("sasl.password")
    return reached
