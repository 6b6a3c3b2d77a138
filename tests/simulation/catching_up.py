"""An orders application starts with a backlog, while commits are slow; for `test_catching_up`."""

from __future__ import annotations

import json
import logging
import operator
import time
from collections import Counter

import onceflow
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

INTERVAL_S = 0.5
HISTORY_S = 60
PERIOD_S = 40
GAP_S = 3
OUTPUTS = "totals", "sales", "visits", "paid"


def _make_app(case: dict) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=2, web_enabled=False, **case.get("settings", {}))
    orders, payments, *outputs = (
        app.topic(name, key_type=str, value_type=float) for name in ("orders", "payments", *OUTPUTS)
    )
    totals, sales, visits, paid = outputs

    def work(share: float) -> None:
        time.sleep(INTERVAL_S * share)  # as CPU time

    async def end_visit(key, due_s):
        work(case.get("closing_share", 0.02))
        await visits.send(key=key[0], value=due_s)

    sessions = app.Table("sessions", default=float, on_window_close=end_visit)
    sessions = sessions.session(gap=GAP_S, grace=0, merge=operator.add)
    share = case.get("busy_share", 0.4) / 3

    @app.agent(orders)
    async def add_to_total(stream):
        async for key, at_s in stream.items():
            work(share)
            sessions[key] += at_s + GAP_S
            await totals.send(key=key, value=at_s)

    @app.agent(app.group_by(orders, lambda at_s: str(round(at_s) % 7), name="product"))
    async def add_to_sales(stream):
        async for key, at_s in stream.items():
            work(share)
            await sales.send(key=key, value=at_s)

    @app.agent(app.join(orders, payments, within=(0, 1), grace=5))
    async def match(stream):
        async for at_s, _ in stream:
            work(share)
            await paid.send(key="all", value=at_s)

    return app


class _Run:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.kafka = simulation, simulation.kafka
        self.results, self.warnings, self.written = Counter(), set(), []
        self.kafka.on_commit.append(self._on_commit)
        simulation.on_log.append(self._on_log)

    def _on_commit(self, transaction) -> None:
        self.results.update(each.topic for each in transaction.records)

    def _on_log(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING and isinstance(record.msg, StructuredLogMessage):
            self.warnings.add(record.msg.event.value)

    def _write(self, at_s: float) -> None:
        """Write an order and its payment, which give one result in each output."""
        key, value = b"%d" % len(self.written), json.dumps(at_s).encode()
        self.written.append(at_s)
        for topic in ("orders", "payments"):
            self.kafka.append(topic, key, value, timestamp_ms=round(at_s * 1000))

    def _measure_period(self) -> dict[str, float]:
        longest_s, clock = dict.fromkeys(OUTPUTS, 0.0), self.simulation.scheduler
        for _ in range(round(PERIOD_S / INTERVAL_S)):
            self._write(clock.wall_s)
            self.simulation.sleep(INTERVAL_S)
            for name in OUTPUTS:  # The age of the first result that is missing.
                oldest_s = self.written[min(self.results[name], len(self.written) - 1)]
                longest_s[name] = max(longest_s[name], round(clock.wall_s - oldest_s, 1))
        return longest_s

    def play(self, case: dict) -> list[dict[str, float]]:
        for topic in ("orders", "payments", *OUTPUTS):
            self.kafka.create_topic(topic, 2)
        for number in range(round(HISTORY_S / INTERVAL_S), 0, -1):
            self._write(self.simulation.scheduler.wall_s - number * INTERVAL_S)
        self.kafka.network.latency_s = (case.get("round_trip_s", 0.002) / 2,)
        # A transaction cannot begin before the producer's last one has its markers.
        self.kafka.set_marker_delays(topics_s=0.002, offsets_s=case.get("markers_s", 0.002))
        self.simulation.add_worker(lambda: _make_app(case)).start()
        return [self._measure_period() for _ in range(case.get("periods", 6))]


def play(case: dict) -> dict:
    """Return each output's longest delay in each period, and the events that were warnings."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        run = _Run(simulation)
        periods = simulation.run(lambda: run.play(case))
        return {
            "delays_s": {name: [each[name] for each in periods] for name in OUTPUTS},
            "warnings": sorted(run.warnings),
            "problems": [detail for _, detail in simulation.problems],
        }
