"""A record may send more than the producer's queue holds."""

from dataclasses import replace

import msgspec

from simulation.workers.model import Agent, Plan, Record, Source, Step, Style
from simulation.workers.sweep import run_requests


def test_sends_wait_for_a_small_queue_instead_of_aborting():
    agent = Agent("g0", Source.A, Style.PLAIN, (Step.SEND, Step.TASK, Step.SEND_HEADERS))
    first = Record("a0", "a", "k0", "k0", 1_799_999_000_000, 0)
    plan = Plan(0, (agent,), (first, replace(first, id="a1")), {}, producer_queue=2)
    [outcome] = run_requests([{"seed": 0, "plan": msgspec.to_builtins(plan)}])
    assert outcome.problems == []
    assert "kafka.producer_queue_full" in outcome.paths
    assert "log.epoch_aborted" not in outcome.paths
