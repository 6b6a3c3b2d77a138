"""Exactly-once holds in scripted interleavings of the commit protocol.

`simulation.workers.protocol` checks INV-TAKEOVER-4, INV-2PC-4 and INV-2PC-5 in each of them. A
store that is ahead of Kafka (INV-STATE-1) would count a number twice after a kill.
"""

from __future__ import annotations

import pytest

from simulation.workers.directed_catalogue import SCENARIOS
from simulation.workers.directed_growth import GROWTH_SCENARIOS
from simulation.workers.sweep import run_requests

LONG = [pytest.param(range(n, n + 4), marks=pytest.mark.long) for n in range(2, 30, 4)]


@pytest.mark.parametrize("seeds", [range(2), *LONG])
@pytest.mark.timeout(1800)
def test_every_scenario_gives_exact_results(seeds: range):
    requests = [{"seed": seed, "scenario": name} for name in SCENARIOS for seed in seeds]
    if not seeds.start:  # These take longer, so the regular run alternates their two seeds.
        skipped = [{"seed": n % 2, "scenario": name} for n, name in enumerate(GROWTH_SCENARIOS)]
        requests = [each for each in requests if each not in skipped]
        # The agent subscribes during a periodic check of the topics.
        requests.append({"seed": 12, "scenario": "takeover_during_late_subscription"})
    outcomes = zip(requests, run_requests(requests), strict=True)
    assert [(request, outcome.problems) for request, outcome in outcomes if outcome.problems] == []
