"""How a single record is passed to librdkafka."""

from __future__ import annotations

import pytest

from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.idempotent_producer import enqueue_record
from onceflow.kafka.producer import TransactionalProducer, TxnEndOutcome


@pytest.mark.parametrize(("given", "told"), [(None, 0), (0, 1), (1, 1), (1_700_000_000_000,) * 2])
def test_timestamp_zero_does_not_become_the_current_time(given, told):
    """librdkafka replaces a timestamp of 0 with the current time."""
    stamps = []

    class Client:
        def produce(self, *record):
            stamps.append(record[6])

    enqueue_record(Client(), "out", b"v", None, None, given, None, None)
    assert stamps == [told]


def test_records_that_the_client_rejects_are_never_left_out_of_a_commit():
    """A producer without an open transaction rejects every record."""
    producer = TransactionalProducer(ClientConfig("127.0.0.1:1"), "txn")
    try:
        for number in range(2):
            producer.produce("out", b"%d" % number, None)
        for _ in range(2):
            assert producer.commit_transaction(0.1).outcome is not TxnEndOutcome.COMMITTED
            assert len(producer._buffered) == 2
    finally:
        producer.destroy()
