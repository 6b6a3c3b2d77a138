"""The orders application runs for an hour with correct results and level resource use.

``SOAK_SECONDS`` and ``SOAK_RATE`` change the duration and the orders per second. A run of fewer
than `MIN_JUDGED_ORDERS` orders verifies the results and only prints the resource use.
"""

from __future__ import annotations

import os

import pytest

from bench.contestants import Job
from bench.orders.soak import GROWTH_LIMITS, MIN_JUDGED_ORDERS, find_growing, peaks, soak
from bench.topics import drop_topics

DURATION_S = float(os.environ.get("SOAK_SECONDS", "3600"))
ORDERS_PER_S = int(os.environ.get("SOAK_RATE", "1000"))
START_AND_STOP_S = 900

pytestmark = [pytest.mark.kafka, pytest.mark.long]


@pytest.mark.timeout(DURATION_S + START_AND_STOP_S)
def test_memory_descriptors_and_disk_use_stay_level(kafka, unique, tmp_path, record_property):
    group = unique("soak")
    job = Job(kafka.bootstrap, f"{group}-in", f"{group}-out", group, tmp_path)
    try:
        outcome = soak(job, DURATION_S, ORDERS_PER_S)
    finally:
        drop_topics(kafka.bootstrap, group)

    by_third = {name: [*map(round, peaks(outcome.samples, name))] for name in GROWTH_LIMITS}
    record_property("peaks", by_third)
    print(f"{outcome.orders:,} orders, {outcome.outputs:,} results; peaks by third: {by_third}")
    assert outcome.outputs > outcome.orders
    assert outcome.wrong == 0
    if outcome.orders >= MIN_JUDGED_ORDERS:
        assert find_growing(outcome.samples) == [], by_third
