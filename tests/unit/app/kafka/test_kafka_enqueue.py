"""What librdkafka is told of one record."""

from __future__ import annotations

import pytest

from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.idempotent_producer import enqueue
from onceflow.kafka.producer import EndOutcome, TransactionalProducer


@pytest.mark.parametrize(("given", "told"), [(None, 0), (0, 1), (1, 1), (1_700_000_000_000,) * 2])
def test_the_first_moment_of_1970_does_not_become_the_present(given, told):
    """librdkafka stamps a record of 0 with the present time."""
    stamps = []

    class Client:
        def produce(self, *record):
            stamps.append(record[6])

    enqueue(Client(), "out", b"v", None, None, given, None, None)
    assert stamps == [told]


def test_records_that_the_client_refuses_are_never_left_out_of_a_commit():
    """A producer that has not begun refuses each record."""
    producer = TransactionalProducer(ClientConfig("127.0.0.1:1"), "txn")
    try:
        for number in range(2):
            producer.produce("out", b"%d" % number, None)
        for _ in range(2):
            assert producer.commit_transaction(0.1).outcome is not EndOutcome.COMMITTED
            assert len(producer._held) == 2
    finally:
        producer.destroy()
