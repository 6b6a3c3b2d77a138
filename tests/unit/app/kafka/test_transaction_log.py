"""Records of the brokers' log of transactions, in both versions, and others."""

from __future__ import annotations

import random

import pytest

from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.transaction_admin import parse_txn_log_record

PRODUCER = b"\0\0\0\0\0\0\x03\xe8" + b"\0\x02" + b"\0\0\x75\x30"
"""The producer's id and epoch, and the timeout."""
TIMES = b"\0" * 16
PLAIN = (
    b"\0\0" + PRODUCER + b"\x02"
    b"\0\0\0\x02"
    b"\0\x03out"
    b"\0\0\0\x02"
    b"\0\0\0\0"
    b"\0\0\0\x07"
    b"\0\x12__consumer_offsets"
    b"\0\0\0\x01"
    b"\0\0\0\x31" + TIMES
)
SHORT = (
    b"\0\x01" + PRODUCER + b"\x02"
    b"\x03"
    b"\x04out"
    b"\x03"
    b"\0\0\0\0"
    b"\0\0\0\x07"
    b"\x01\x05\x02ab"
    b"\x13__consumer_offsets"
    b"\x02"
    b"\0\0\0\x31"
    b"\0" + TIMES + b"\0"
)
"""Version 1, with a tagged field behind the first topic."""
EXPECTED = (Partition("out", 0), Partition("out", 7), Partition("__consumer_offsets", 49))


@pytest.mark.parametrize("record", [PLAIN, SHORT])
def test_state_and_partitions_are_read(record):
    assert parse_txn_log_record(record) == (1000, 2, set(EXPECTED))


@pytest.mark.parametrize("kind", [4, 0])
def test_an_ended_transaction_has_no_partitions(kind):
    ended = PRODUCER + bytes([kind])
    assert parse_txn_log_record(b"\0\0" + ended + b"\xff\xff\xff\xff" + TIMES) == (
        1000,
        kind,
        set(),
    )
    assert parse_txn_log_record(b"\0\x01" + ended + b"\0" + TIMES + b"\0") == (1000, kind, set())


def test_a_newer_version_is_named():
    with pytest.raises(ConfigError, match="Upgrade onceflow"):
        parse_txn_log_record(b"\0\x02" + SHORT[2:])


def test_damaged_records_are_rejected_or_read():
    chance = random.Random(7)
    for record in (PLAIN, SHORT) * 2000:
        damaged = bytearray(record[: chance.randrange(len(record))] + chance.randbytes(3))
        damaged[chance.randrange(len(damaged))] = chance.randrange(256)
        try:
            found = parse_txn_log_record(bytes(damaged))
        except ConfigError:
            continue
        assert all(isinstance(each, Partition) for each in found.partitions)
