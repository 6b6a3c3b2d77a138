"""The work per order must not grow unnoticed."""

import json

import pytest

from bench.counts.cases import REGULAR_WORKLOADS
from bench.counts.report import RECORDED, count, list_grown_counts


@pytest.mark.timeout(300)
@pytest.mark.parametrize("stage", [each for each in REGULAR_WORKLOADS if each != "whole"])
def test_no_count_has_grown(stage):
    recorded, counts = json.loads(RECORDED.read_text())[stage], count(stage)
    advice = "see `make counts ARGS='--functions 30'`; `ARGS=--record` accepts the growth"
    assert not list_grown_counts(recorded, counts), advice
    unmeasured = [name for name, before in recorded.items() if counts[name] < before / 2]
    assert not unmeasured, "a meter is broken, or `make counts ARGS=--record` is due"


def test_growth_counts_from_five_percent():
    recorded = {"python_calls": 100, "kafka_records": 2}
    assert list_grown_counts(recorded, {"python_calls": 104.9, "kafka_records": 2.11}) == [
        "kafka_records per order grew from 2 to 2.11"
    ]
