"""Consumer lag is derived from librdkafka's statistics document."""

from __future__ import annotations

import json

import pytest

from onceflow.ids import Partition
from onceflow.kafka.consumer_lag_stats import parse_consumer_stats

DOCUMENT = {
    "name": "onceflow#consumer-1",
    "brokers": {
        "here:9092/1": {"nodeid": 1, "state": "UP", "rxidle": 400_000},
        "gone:9092/2": {"nodeid": 2, "state": "UP", "rxidle": 4_000_000},
    },
    "topics": {
        "t": {
            "topic": "t",
            "partitions": {
                "0": {
                    "partition": 0,
                    "desired": True,
                    "consumer_lag": -1,
                    "app_offset": 83,
                    "next_offset": 88,
                    "ls_offset": 90,
                    "hi_offset": 95,
                    "fetchq_cnt": 0,
                    "fetch_state": "active",
                    "broker": 1,
                },
                "1": {"partition": 1, "desired": False},
                "-1": {"partition": -1, "desired": False},
            },
        }
    },
}


def test_assigned_partitions_are_read():
    [(partition, behind)] = parse_consumer_stats(json.dumps(DOCUMENT)).items()
    assert (partition, behind[:4]) == (Partition("t", 0), (7, 90, False, False))


def test_statistics_are_as_old_as_the_last_broker_response():
    [behind] = parse_consumer_stats(json.dumps({**DOCUMENT, "ts": 70_000_000})).values()
    assert behind.answered_s == 69.6


@pytest.mark.parametrize(
    ("delivered", "fetched", "stable", "lag"),
    [
        (83, 90, 90, 7),
        (90, 90, 90, 0),
        (-1001, 90, 95, 5),
        (-1001, -1001, 95, -1),
        (3, 3, -1, -1),
        (-1001, 95, 90, -1),  # the end from before the partition was with another worker
    ],
)
def test_lag_is_from_the_delivered_position_to_the_last_stable_offset(
    delivered, fetched, stable, lag
):
    document = json.loads(json.dumps(DOCUMENT))
    document["topics"]["t"]["partitions"]["0"] |= {
        "app_offset": delivered,
        "next_offset": fetched,
        "ls_offset": stable,
    }
    assert parse_consumer_stats(json.dumps(document))[Partition("t", 0)].offset_lag == lag


def test_fetched_but_undelivered_records_are_counted():
    document = json.loads(json.dumps(DOCUMENT))
    row = document["topics"]["t"]["partitions"]["0"]
    row |= {"app_offset": -1001, "fetchq_cnt": 12}
    assert parse_consumer_stats(json.dumps(document))[Partition("t", 0)][:4] == (
        -1,
        90,
        False,
        True,
    )


@pytest.mark.parametrize(
    ("differs", "is_at_end"),
    [
        ({}, True),
        ({"app_offset": 94}, False),
        ({"hi_offset": 96}, False),  # somebody's transaction is open
        ({"broker": 2}, False),  # it does not answer, and may have records
        ({"fetchq_cnt": 1}, False),
        ({"fetch_state": "stopped"}, False),
    ],
)
def test_a_partition_is_at_its_end_if_its_broker_says_so_now(differs, is_at_end):
    document = json.loads(json.dumps(DOCUMENT))
    row = document["topics"]["t"]["partitions"]["0"]
    row |= {"app_offset": 95, "ls_offset": 95, "hi_offset": 95, **differs}
    assert parse_consumer_stats(json.dumps(document))[Partition("t", 0)].is_at_end is is_at_end
