"""Measures contestants at the same time, so that changes in the machine's speed affect them all."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar

from confluent_kafka import KafkaException

from bench.orders.measurement import Figures, Measurement
from bench.places import RunFailed

SETTINGS = {"ONCEFLOW_IDLE_AFTER_MS": "3600000"}
"""Partitions must not become idle while a worker waits for slower contestants."""

T = TypeVar("T")


def group_by_workload(names: Iterable[str], prefix: str = "orders-") -> list[list[str]]:
    """Return the contestants whose names have a prefix, in the groups that run together."""
    groups = defaultdict(list)
    for name in names:
        if name.startswith(prefix):
            groups[name.rpartition("-")[0]].append(name)
    return [*groups.values()]


class SideBySide:
    """Takes running contestants through the same steps. If one fails, the others continue."""

    def __init__(self, measurements: Mapping[str, Measurement]) -> None:
        self._running = dict(measurements)
        self._failures: list[Figures] = []

    def measure(self, rounds: int) -> list[Figures]:
        """Warm up once, measure the rounds, and verify. Return a line per contestant and round."""
        self._run_step(Measurement.warm_up, self._running)
        measured = [self._measure_round() for _ in range(rounds)]
        verdicts = self._run_step(Measurement.verify, self._running)
        return self._failures + [
            {"name": name, "round": number, "side_by_side": True} | figures[name] | verdict
            for number, figures in enumerate(measured, 1)
            for name, verdict in verdicts.items()
        ]

    def _measure_round(self) -> dict[str, Figures]:
        waiting_cpu_s = dict.fromkeys(self._running, 0.0)
        for index in range(max((each.plan.measured for each in self._running.values()), default=0)):
            names = [name for name, each in self._running.items() if index < each.plan.measured]
            ready = self._run_step(Measurement.write_portion, names)
            for name in ready:
                waiting_cpu_s[name] += self._running[name].take_cpu_s()
            self._run_step(Measurement.process_portion, ready)
        # The rate in wall time would only reflect how many contestants share the cores.
        return {
            name: each.collect_figures()
            | {"per_wall_s": None, "waiting_cpu_s": round(waiting_cpu_s[name], 2)}
            for name, each in self._running.items()
        }

    def _run_step(self, step: Callable[[Measurement], T], names: Iterable[str]) -> dict[str, T]:
        """Run a step in one thread per contestant. Return the results of those that succeed."""
        with ThreadPoolExecutor(max(1, len(self._running))) as pool:
            try:
                futures = {name: pool.submit(step, self._running[name]) for name in names}
                wait(futures.values())
            except KeyboardInterrupt:
                for each in self._running.values():
                    each.driver.cancel()
                raise
        results = {}
        for name, future in futures.items():
            try:
                results[name] = future.result()
            except (RunFailed, KafkaException) as error:
                del self._running[name]
                self._failures.append({"name": name, "verified": False, "failed": str(error)})
        return results
