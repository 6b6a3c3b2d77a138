"""Nexmark at small scale: one worker runs all queries, and DuckDB verifies each output."""

from __future__ import annotations

import duckdb
import pytest

from bench.topics import PARTITIONS
from harness.kafka.topics import read_committed_records
from nexmark_check.generator import Flow
from nexmark_check.judge import JOINS, QUERIES, Judge
from nexmark_check.publishing import publish
from nexmark_check.running import Place, judged, run

pytestmark = pytest.mark.kafka

NAMES = [name for name in QUERIES if name not in JOINS]
"""The others are judged without a Kafka, in `nexmark_check`."""
EVENTS = 5_000
GROUP = 1_000
"""Within so many events they come out of order."""
RATE = 100
"""Of event time: slow enough for some to be late."""


@pytest.fixture(scope="module")
def place(kafka, tmp_path_factory):
    """Where all programs ran to their end."""
    place = Place(kafka.bootstrap, "nexmark-bid", "nexmark", tmp_path_factory.mktemp("nexmark"))
    flow = Flow.of_a_night(EVENTS, group=GROUP, rate=RATE)
    publish(flow, kafka.bootstrap, "nexmark", place.directory, copies=NAMES)
    run(place, NAMES)
    return place


@pytest.fixture(scope="module")
def judge(place):
    return Judge(place.directory)


@pytest.mark.parametrize("name", NAMES)
def test_a_query_matches_the_duckdb_result(judge, place, name):
    verdict = judged(judge, name, place)
    assert verdict.rows
    assert verdict.is_equal, "\n".join([str(verdict), *verdict.examples])


def test_the_file_of_bids_says_where_each_record_is(place):
    bids = place.directory / "bid.parquet"
    rows = duckdb.sql(f"select partition, pos, auction, date_time from '{bids}'").fetchall()
    found = read_committed_records(place.bootstrap, place.bids, PARTITIONS)
    assert sorted(rows) == [
        (each.number, each.offset, int(each.key), each.timestamp_ms) for each in found
    ]
