"""The orders application stays within its memory budget through a backlog."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from bench.contestants import Job
from bench.orders import driver as driving
from bench.orders.turns import Entrant, Plan, onceflow_command
from bench.orders.workload import STAGES, OrderGenerator, Shape
from bench.topics import drop_topics

BUDGET_MIB, TIMEOUT_S = 512, 1_800
ORDERS = 200_000
"""With payments and repartitioned orders, several times what all buffers hold."""

pytestmark = [
    pytest.mark.kafka,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads the peak memory from /proc"),
]


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("partitions", [6, 60])
def test_a_backlog_stays_within_the_budget(kafka, unique, tmp_path, monkeypatch, partitions):
    monkeypatch.setattr(driving, "WAIT_S", TIMEOUT_S)
    group, shape = unique("memory"), Shape(partitions=partitions)
    job = Job(kafka.bootstrap, f"{group}-in", f"{group}-out", group, tmp_path)
    plan = Plan(ORDERS, warm_up=0, measured=1)
    entrant = Entrant("memory", "", onceflow_command(), plan, shape=shape)
    generator = OrderGenerator(shape)
    backlog, closing = generator.draw_portion(ORDERS), generator.draw_closing_portion()
    # In one portion, so that no partition becomes idle before its last payments.
    backlog.orders += closing.orders
    backlog.payments += closing.payments
    for stage in STAGES:
        backlog.results[stage] += closing.results[stage]
    try:
        with (
            entrant.start(None, job, ONCEFLOW_MEMORY_BUDGET_BYTES=f"{BUDGET_MIB}MiB") as process,
            driving.drive(job, STAGES, partitions, process) as driver,
        ):
            driver.wait_for_workers(1)
            driver.release(backlog)
            driver.wait_for_input()
            status = Path(f"/proc/{process.pid}/status").read_text()
    finally:
        drop_topics(kafka.bootstrap, group)

    peak_mib = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024
    print(f"{partitions} partitions: a peak of {peak_mib} MiB")
    assert not any(ledger.wrong for ledger in driver.results.ledgers.values())
    assert peak_mib <= BUDGET_MIB
