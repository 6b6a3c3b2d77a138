"""Times cases in `TopologyDriver`, each in a process of its own.

    PYTHONPATH=tests python -m bench.features.timing NAME SIZE    # prints a profile

Without arguments, it serves `TimingProcess`. This module and the cases also run on the packages of
other commits.
"""

from __future__ import annotations

import asyncio
import cProfile
import json
import os
import pstats
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

import onceflow
from bench.features.case import Case, Run
from bench.features.catalogue import CASES
from bench.features.table_cases import PLAIN
from onceflow.testing import TopologyDriver

WARM_UP_SIZE = 5
"""The size of an unmeasured run, which pays for imports and other first uses."""

CPU_LIMIT_S = 30
"""The CPU time after which a run is stopped, with its start and its input."""

SETTLE_S = 600


class WrongResultError(Exception):
    """An application has finished, and its results differ from those that its input demands."""


class _SamplingDriver(TopologyDriver):
    def _build_mode(self) -> Any:
        """Keep the driver of an older commit from checking more records than its worker does."""
        mode = super()._build_mode()
        return replace(mode, samples_checks=True) if hasattr(mode, "samples_checks") else mode


async def measure_us(
    case: Case, size: int, dsn: str = "", profile: AbstractContextManager[object] | None = None
) -> float:
    """Return the CPU time per record, in microseconds, after verifying the results."""
    used_s = 0.0

    async def timed(step: Callable[[], Awaitable[None]]) -> None:
        nonlocal used_s
        began_s = time.process_time()
        with profile or nullcontext():
            await step()
        used_s += time.process_time() - began_s

    registry = {"schema_registry": "mock://tests", "schema_registration": "allow"}
    settings = registry if case.has_registry else {}
    app = onceflow.App("bench", topic_partitions=case.partitions, web_enabled=False, **settings)
    orders = case.make_orders(size)
    with tempfile.TemporaryDirectory() as directory:
        program = case.declare(Run(app, size, orders, Path(directory), dsn))
        state = Path(directory, "state")
        async with _SamplingDriver(app, state, settle_s=SETTLE_S, sinks="real") as driver:
            await program.prepare(driver)
            await driver.settle()
            for first in range(0, len(orders), case.records_per_commit):
                for order in orders[first : first + case.records_per_commit]:
                    await program.feed(driver, order)
                await timed(driver.settle)
            if case.grows == "records":  # The end of a large topology is no cost of its records.
                await timed(driver.finish)
            if not program.is_right(driver):
                raise WrongResultError(f"{case.name} has a wrong result at size {size}")
    return used_s / len(orders) * 1e6


def _answer(answers: TextIO, **fields: object) -> None:
    print(json.dumps(fields), file=answers, flush=True)


def _measure_request(request: dict[str, Any], answers: TextIO) -> None:
    def measure(case: Case, size: int) -> float:
        signal.setitimer(signal.ITIMER_PROF, CPU_LIMIT_S)
        return asyncio.run(measure_us(case, size, request["dsn"]))

    case = CASES[request["name"]]
    try:
        measure(case, WARM_UP_SIZE)
        _answer(answers, plain_us=measure(PLAIN, request["plain_size"]))
        _answer(answers, small_us=measure(case, request["sizes"][0]))
        _answer(answers, large_us=measure(case, request["sizes"][1]))
    except Exception as error:  # noqa: BLE001 - the report shows it, and the other cases go on
        traceback.print_exc()
        _answer(answers, failed=f"{type(error).__name__}: {error}")


def serve() -> None:
    """Answer each JSON line of standard input with some lines, of which the last is empty."""
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    for line in sys.stdin:
        if not (child := os.fork()):
            _measure_request(json.loads(line), answers)
            os._exit(0)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if exit_code == -signal.SIGPROF:
            _answer(answers, failed=f"stopped after {CPU_LIMIT_S} CPU-seconds")
        elif exit_code:
            _answer(answers, failed=f"exit code {exit_code}")
        print(file=answers, flush=True)


def print_profile(case: Case, size: int) -> None:
    profile = cProfile.Profile()
    asyncio.run(measure_us(case, WARM_UP_SIZE))
    asyncio.run(measure_us(case, size, profile=profile))
    stats = pstats.Stats(profile).strip_dirs()
    stats.sort_stats("cumtime").print_stats(60).sort_stats("tottime").print_stats(15)


if __name__ == "__main__":
    if sys.argv[1:]:
        print_profile(CASES[sys.argv[1]], int(sys.argv[2]))
    else:
        serve()
