"""Meters that count work instead of timing it."""

from __future__ import annotations

import cProfile
import os
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any, Protocol

from onceflow.state.store_reader import StoreReader
from onceflow.state.task_store import TaskStore

_STAND_INS = ("/onceflow/testing/", "/bench/counts/", "/kafka/backpressure.py")
"""The consumer in memory checks for backpressure far more often than a worker does."""

_WAITING = ("/asyncio/", "/selectors.py")
"""The calls of the event loop depend on how long other threads take, so they are not counted."""


class Meter(Protocol):
    """Adds to ``counts`` between `start` and `stop`."""

    counts: Counter[str]

    def start(self) -> None: ...
    def stop(self) -> None: ...


class InstructionMeter:
    """Counts the instructions of all threads of a process that runs under cachegrind."""

    def __init__(self, directory: Path) -> None:
        self.counts: Counter[str] = Counter()
        self._directory = directory

    @staticmethod
    def build_command(directory: Path) -> list[str]:
        """Return the prefix of a command whose process can use this meter."""
        output = f"--cachegrind-out-file={directory}/%p"
        return ["valgrind", "--quiet", "--tool=cachegrind", "--cache-sim=no", output]

    def start(self) -> None:
        self.counts["instructions"] -= self._read()

    def stop(self) -> None:
        self.counts["instructions"] += self._read()

    def _read(self) -> int:
        # Cachegrind reports only at an exit. A child inherits the counts so far.
        if not (child := os.fork()):
            os._exit(0)
        os.waitpid(child, 0)
        with (self._directory / str(child)).open("rb") as report:
            report.seek(-64, os.SEEK_END)
            return int(report.read().split(b"summary:")[1])


class OperationMeter:
    """Counts Python calls, and the keys that are read from and written to RocksDB."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter(store_reads=0, store_writes=0)
        self._profile = cProfile.Profile()
        self._is_on = False
        self._count_keys(StoreReader, "get", "store_reads", lambda _: 1)
        self._count_keys(StoreReader, "get_many", "store_reads", len)
        self._count_keys(
            TaskStore,
            "_add_changes_to_batch",
            "store_writes",
            lambda change: len(change.rows) + len(change.deleted_ranges),
        )
        self._count_scanned_keys("_scan")
        self._count_scanned_keys("_scan_keys")

    def start(self) -> None:
        self._is_on = True
        self._profile.enable(builtins=False)  # Python 3.14 ignores it in the constructor.

    def stop(self) -> None:
        self._profile.disable()
        self._is_on = False
        self.counts["python_calls"] = self.count_calls_by_function().total()

    def count_calls_by_function(self) -> Counter[str]:
        """Return the calls so far, without those of the stand-in for Kafka."""
        calls: Counter[str] = Counter()
        for entry in self._profile.getstats():
            if not _is_in(entry.code, _STAND_INS + _WAITING):
                calls[_name(entry.code)] += entry.callcount
            elif _is_in(entry.code, _STAND_INS[:1]):
                calls.subtract({_name(each.code): each.callcount for each in entry.calls or ()})
        return +calls

    def _count_keys(self, cls: type, method: str, name: str, count: Callable[[Any], int]) -> None:
        original = getattr(cls, method)

        def counted(*arguments: Any) -> Any:
            self.counts[name] += self._is_on * count(arguments[-1])
            return original(*arguments)

        setattr(cls, method, counted)

    def _count_scanned_keys(self, method: str) -> None:
        original = getattr(StoreReader, method)

        def counted(*arguments: Any, **options: Any) -> Iterator[Any]:
            for item in original(*arguments, **options):
                self.counts["store_reads"] += self._is_on
                yield item

        setattr(StoreReader, method, counted)


def _is_in(code: CodeType, places: tuple[str, ...]) -> bool:
    return any(place in code.co_filename for place in places)


def _name(code: CodeType) -> str:
    return f"{Path(code.co_filename).name}:{code.co_qualname}"
