"""Runs the orders application on a fixed input with fixed commits, and prints its counts as JSON.

The engine and RocksDB are real. Kafka is in memory, and only the records that it gets are counted.
The engine's clock stands still, so that no time slice or time budget ever ends.

The input is that of the timed benchmark, with a tenth of the orders per second and of the keys.
Windows, sessions and joins therefore reach the same steady state after a tenth of the work.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import json
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache, partial
from itertools import repeat
from pathlib import Path
from typing import Any

from bench.counts.cases import BACKLOG_EPOCH_ORDERS, WORKLOADS, Case
from bench.counts.meters import InstructionMeter, Meter, OperationMeter
from bench.orders.workload import WINDOW_MS, OrderGenerator, Portion, ResultLedger, Shape
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.limits import YOUNG_OBJECTS_MAX
from onceflow.testing import TopologyDriver, memory_clients
from onceflow.testing.memory_clients import PendingRecord

WARM_UP_MS = {"sales": 200_000, "paid": 160_000}
"""The event time until a stage's state begins to expire, if that is more than one window."""

SMALL_WARM_UP_EPOCHS = 3
"""The small epochs in which the last effects of the large ones pass the repartition topic."""

TIMEOUT_S = 600.0


class CountingDriver(TopologyDriver):
    """Processes each portion in exactly one epoch."""

    def __init__(self, app: Any, directory: Path, stages: list[str]) -> None:
        super().__init__(app, directory, settle_s=TIMEOUT_S, size_limits="enforce")
        self.ledgers = {stage: ResultLedger() for stage in stages}
        self.counts: Counter[str] = Counter()

    def _build_mode(self) -> Any:
        mode = super()._build_mode()
        as_in_worker = "samples_checks", "skips_quiet_tasks"
        return replace(mode, **{each: True for each in as_in_worker if hasattr(mode, each)})

    async def _start_app(self) -> None:
        self._runtime.context.diagnostics.is_sampling = True  # the same, for a checkout of 0.5.0
        await super()._start_app()

    def release(self, portion: Portion) -> None:
        """Append a portion to the input topics."""
        inputs = {"in-orders": portion.orders}
        if "paid" in self.ledgers:
            inputs["in-payments"] = portion.payments
        for topic, records in inputs.items():
            self._log.add([PendingRecord(topic, k, v, None, at_ms) for k, v, at_ms in records], {})
        for stage, ledger in self.ledgers.items():
            ledger.expect(portion.results[stage])

    async def run_epoch(self, meter: Meter | None = None, *, has_poll: bool = True) -> None:
        """Process and commit the released input, and what the previous epoch repartitioned."""
        log, loop = self._log, asyncio.get_running_loop()
        add, on_change, watermarks = log.add, log.on_change, self._runtime.tasks.watermarks
        poll_upstream = watermarks.poll_upstream

        async def add_unmetered(records: list[PendingRecord], offsets: Any) -> Any:
            if meter is None:
                return add(records, offsets)
            meter.stop()
            self.counts["kafka_records"] += len(records)
            self.counts["kafka_bytes"] += sum(
                len((r.key or b"") + (r.value or b"")) for r in records
            )
            locations = add(records, offsets)
            gc.freeze()  # A worker does not hold Kafka's records.
            meter.start()
            return locations

        # The transaction thread commits, but a meter belongs to the thread of the event loop.
        log.add = lambda *args: asyncio.run_coroutine_threadsafe(
            add_unmetered(*args), loop
        ).result()
        log.on_change = lambda: None
        ends = [
            (cursor, each, log.end(each))
            for each in self._get_owned_partitions()
            for cursor in self._runtime.intake.get_cursors(each)
        ]
        loop.time = repeat(0.0).__next__  # No timer of a background task fires.
        if meter:  # A worker polls by the clock, and not for each commit.
            watermarks.poll_upstream = partial(
                _run_unmetered, meter, poll_upstream, is_due=has_poll
            )
        gc.freeze()
        if meter:
            meter.start()
        await self._process(ends)
        await self._commit_current_epoch()
        if meter:
            meter.stop()
        log.add, log.on_change, watermarks.poll_upstream = add, on_change, poll_upstream
        del loop.time

    async def _process(self, ends: list[tuple[Any, Partition, int]]) -> None:
        """Process the input up to ``ends``, and of sorted topics what one poll releases."""
        intake = self._runtime.intake
        sorted_topics = self._runtime.graph.order.sorted_topics
        held = [each for each in ends if each[1].topic in sorted_topics]
        direct = [each for each in ends if each[1].topic not in sorted_topics]
        await self._spin(lambda: any(c.done.get(p, 0) < end for c, p, end in direct))
        if held:
            await intake.poller.poll_sources()
            await self._spin(
                lambda: any(intake.inputs[p].queue or c.batch or c.batches for c, p, _ in held)
            )

    async def _spin(self, is_busy: Callable[[], bool]) -> None:
        while is_busy():
            self._raise_if_failed()
            await asyncio.sleep(0)

    async def verify(self, closing_portion: Portion) -> None:
        """Close all windows, and exit if a result is missing or unexpected."""
        self.release(closing_portion)
        await self.settle()
        for stage, ledger in self.ledgers.items():
            ledger.receive((each.key, each.value) for each in self.outputs(f"out-{stage}"))
            if ledger.wrong:
                sys.exit(f"{ledger.wrong} results of {stage} are wrong")


async def _run_unmetered(
    meter: Meter, step: Callable[[], Awaitable[None]], *, is_due: bool
) -> None:
    meter.stop()
    if is_due:
        await step()
    meter.start()


async def count_work(case: Case, directory: Path, meter: Meter) -> dict[str, float]:
    """Return the counts per order. Exit if a result is wrong."""
    os.environ.update(
        BENCH_IN="in",
        BENCH_OUT="out",
        BENCH_GROUP="counts",
        BENCH_BROKER="onceflow://127.0.0.1:1",
        BENCH_DATA=str(directory),
        BENCH_STAGES=",".join(case.stages),
        BENCH_PARTITIONS=str(case.partitions),
    )
    shape = Shape(2_000, 100, case.partitions, order_interval_ms=case.order_interval_ms)
    app, generator = importlib.import_module("bench.apps.orders").app, OrderGenerator(shape)
    async with CountingDriver(app, directory / "state", [*case.stages]) as driver:
        env.monotonic = repeat(env.monotonic()).__next__
        warm_up_ms = max(WARM_UP_MS.get(stage, WINDOW_MS) for stage in case.stages)
        large = BACKLOG_EPOCH_ORDERS
        warm_up = [large] * (warm_up_ms // (large * case.order_interval_ms))
        if case.epoch_orders < large:
            warm_up += [case.epoch_orders] * SMALL_WARM_UP_EPOCHS
        for epoch, orders in enumerate(warm_up + [case.epoch_orders] * case.measured_epochs):
            driver.release(generator.draw_portion(orders * case.order_interval_ms))
            has_poll = not (epoch + 1 - len(warm_up)) % case.epochs_per_poll
            await driver.run_epoch(meter if epoch >= len(warm_up) else None, has_poll=has_poll)
        if isinstance(meter, OperationMeter):  # Every report includes such a run.
            await driver.verify(generator.draw_closing_portion())
    return _per_order(case, {**meter.counts, **driver.counts})


def _per_order(case: Case, counts: dict[str, int]) -> dict[str, float]:
    orders = case.epoch_orders * case.measured_epochs
    return {name: round(count / orders, 3) for name, count in counts.items()}


def main(workload: str, directory: str, kind: str) -> None:
    case = WORKLOADS[workload]
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    memory_clients.partition_for = cache(memory_clients.partition_for)  # shortens the run
    meter = InstructionMeter(Path(directory)) if kind == "instructions" else OperationMeter()
    counts: dict[str, Any] = asyncio.run(count_work(case, Path(directory), meter))
    if isinstance(meter, OperationMeter):
        counts["functions"] = _per_order(case, dict(meter.count_calls_by_function().most_common()))
    print(json.dumps(counts), file=sys.__stdout__)


if __name__ == "__main__":
    main(*sys.argv[1:])
