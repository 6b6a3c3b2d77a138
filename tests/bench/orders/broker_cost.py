"""The work that an engine causes in the broker: CPU time and requests."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from bench.distant import ProxyProcess
from bench.orders.measurement import Figures
from harness.kafka.wire_format import Api

_COMPILER_THREADS = ("C1 Compiler", "C2 Compiler")


@dataclass(frozen=True)
class BrokerUsage:
    """What happened in one period. ``cpu_s`` is None for an external broker."""

    length_s: float
    orders: int
    cpu_s: float | None
    requests: Counter[int]

    @property
    def cores(self) -> float | None:
        """The broker's share of one core."""
        return None if self.cpu_s is None else self.cpu_s / self.length_s

    def describe(self, load_cores: float | None) -> Figures:
        """Return the figures of an engine. ``load_cores`` is the broker's share without engines."""
        commits = self.requests[Api.END_TXN]
        figures: Figures = {"commits_per_s": commits / self.length_s}
        if commits:
            additions = self.requests[Api.ADD_PARTITIONS_TO_TXN]
            figures["add_partitions_per_commit"] = additions / commits
        if self.orders:
            figures["requests_per_order"] = self.requests.total() / self.orders
            figures["produce_per_order"] = self.requests[Api.PRODUCE] / self.orders
        if self.orders and self.cores is not None and load_cores is not None:
            own_ms = 1000 * (self.cores - load_cores) * self.length_s
            figures |= {"broker_cores": self.cores, "load_broker_cores": load_cores}
            figures["broker_ms_per_order"] = own_ms / self.orders
        return {name: round(value, 4) for name, value in figures.items()}


class BrokerMeter:
    """Measures from its creation: the broker with this pid, and the requests through a proxy."""

    def __init__(self, pid: int | None, proxy: ProxyProcess | None) -> None:
        self._pid, self._proxy = pid, proxy
        self._began_s = time.monotonic()
        self._threads_s, self._requests = self._read_threads_s(), self._count_requests()

    def read(self, orders: int) -> BrokerUsage:
        """Return the usage so far, for which ``orders`` were sent."""
        length_s = time.monotonic() - self._began_s
        cpu_s = sum_cpu_s(self._threads_s, self._read_threads_s()) if self._pid else None
        return BrokerUsage(length_s, orders, cpu_s, self._count_requests() - self._requests)

    def _count_requests(self) -> Counter[int]:
        return self._proxy.count_requests() if self._proxy else Counter()

    def _read_threads_s(self) -> dict[tuple[str, str], float]:
        found = {}
        for thread in Path(f"/proc/{self._pid}/task").iterdir() if self._pid else ():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just ended.
                used_ns = int((thread / "schedstat").read_text().split()[0])
                found[thread.name, (thread / "comm").read_text()] = used_ns / 1e9
        return found


def sum_cpu_s(
    before_s: Mapping[tuple[str, str], float], after_s: Mapping[tuple[str, str], float]
) -> float:
    """Return the CPU time between two readings by thread id and name, without the JIT compiler.

    A young broker compiles for minutes, which would be charged to whichever engine runs first.
    """
    return sum(
        used_s - before_s.get((number, name), 0)
        for (number, name), used_s in after_s.items()
        if not name.startswith(_COMPILER_THREADS)
    )
