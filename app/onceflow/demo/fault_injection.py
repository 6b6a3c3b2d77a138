"""Makes the demo produce wrong results on purpose, to show that its verification notices.

Each fault imitates a real failure:

- Records are dropped or duplicated. This happens when offsets and results do not commit
  together.
- An outdated table entry is written, which is what a zombie worker would do.
- During a rescale, table entries are moved to the wrong partitions.
- During an upgrade, the new version emits output too early, or emits windows that the old
  version already emitted. Both faults produce duplicates.
- During an upgrade, the new version skips changelog records while it copies a table. Its
  state is then wrong.

The module attribute ``app`` is the demo application with the selected fault.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from enum import StrEnum
from importlib import import_module
from typing import Any, cast

from onceflow.decisions.upgrade.cutover import WindowClosingProgress
from onceflow.demo.result_verification import read_committed_record_batches
from onceflow.demo.topic_and_table_names import PARTITIONS, REPORTS, changelog_topic_name
from onceflow.engine.context.upgrade_role_enforcement import ShadowProducer
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.idempotent_producer import NonTransactionalProducer

FAULT_VARIABLE = "ONCEFLOW_DEMO_BREAK"
"""The environment variable that selects the `InjectedFault` of a worker process."""

_FAULT_INTERVAL = 1_000
"""One in this many flights is dropped or duplicated when such a fault is injected.

The fault is rare on purpose, because rare errors are the hardest to notice.
"""

_STALE_ROWS = 3
_DAY_MS = 24 * 3_600_000


class InjectedFault(StrEnum):
    """The faults that can be injected into a demo run."""

    DROP = "drop"
    DOUBLE = "double"
    STALE = "stale"
    MISPLACE = "misplace"
    EARLY = "early"
    TWICE = "twice"
    MISCOPY = "miscopy"


_COPIES = {InjectedFault.DROP: 0, InjectedFault.DOUBLE: 2}
"""How many times the application receives a flight under each fault: 0 or 2.

The count applies only to the flights that the fault drops or duplicates.
"""


def inject_record_fault_into_agent(agent: Any, fault: InjectedFault) -> None:
    """Wrap an agent so that one in a thousand of its input flights is dropped or duplicated."""
    copies = _COPIES[fault]
    work = cast("Callable[[Any], AsyncIterator[Any]]", agent.fun)

    async def faulty_agent(flights: Any) -> AsyncIterator[Any]:
        async for row in work(_drop_or_duplicate_flights(flights, copies)):
            yield row

    agent.fun = faulty_agent


async def _drop_or_duplicate_flights(flights: Any, copies: int) -> AsyncIterator[Any]:
    async for flight in flights:
        for _ in range(copies if flight.id % _FAULT_INTERVAL == 0 else 1):
            yield flight


async def write_stale_rows(config: ClientConfig) -> int:
    """Write outdated values to the ``aircraft`` changelog, as a zombie worker would.

    Returns:
        The number of outdated values that were written.
    """
    loop = asyncio.get_running_loop()
    stale = await loop.run_in_executor(None, _find_outdated_rows, config)
    producer = NonTransactionalProducer(config)
    try:
        for (partition, key), value in stale.items():
            await producer.send(partition.topic, value, key, partition.number)
    finally:
        await producer.stop()
    return len(stale)


def _find_outdated_rows(config: ClientConfig) -> dict[tuple[Partition, bytes], bytes]:
    first: dict[tuple[Partition, bytes], bytes] = {}
    last: dict[tuple[Partition, bytes], bytes] = {}
    for run in read_committed_record_batches(config, changelog_topic_name("aircraft")):
        for key, value in zip(run.keys, run.values, strict=True):
            if key is not None and value is not None:
                first.setdefault((run.partition, key), value)
                last[run.partition, key] = value
    changed = [location for location, value in last.items() if first[location] != value]
    return {location: first[location] for location in changed[:_STALE_ROWS]}


def misplace() -> None:
    """Inject a fault: a rescale moves no table entries to the last new partitions."""
    rows: Any = import_module(
        "onceflow.operate.rescale.row_migration"
    )  # the same module object that the command uses
    right = rows.partitions_for

    def choose_wrong_partitions(keys: Iterable[bytes], count: int) -> list[int]:
        first_wrong = max(PARTITIONS, count - PARTITIONS)
        return [each if each < first_wrong else each - PARTITIONS for each in right(keys, count)]

    rows.partitions_for = choose_wrong_partitions


def emit_in_shadow_mode() -> None:
    """Inject a fault: the new version emits one flight report while it is in shadow mode.

    A version in shadow mode is not active yet, so all of its output should be dropped.
    """
    shadow_producer: Any = ShadowProducer
    drop, sent = ShadowProducer.produce, list[str]()

    def produce(self: Any, topic: str, *arguments: Any, **options: Any) -> None:
        if topic == REPORTS and not sent:
            sent.append(topic)
            self.wrapped.produce(topic, *arguments, **options)
        else:
            drop(self, topic, *arguments, **options)

    shadow_producer.produce = produce


def forget_emitted_windows() -> None:
    """Inject a fault: after a blue/green upgrade, the new version emits duplicate windows.

    It repeats the last day of windows that the old version has already emitted.
    """
    closed: Any = WindowClosingProgress
    right = WindowClosingProgress.watermark_limit_ms

    def limit_one_day_earlier(self: Any, *arguments: Any) -> int | None:
        bound_ms = right(self, *arguments)
        return None if bound_ms is None else bound_ms - _DAY_MS

    closed.watermark_limit_ms = limit_one_day_earlier


def skip_copied_records() -> None:
    """Inject a fault: during an upgrade, the new version copies a table incompletely.

    The first changelog records of the table ``hourly`` are skipped.
    """
    copies: Any = import_module("onceflow.engine.upgrade.table_copier")
    right, skipped = copies._build_row_changes_from_records, list[Any]()  # noqa: SLF001 - the fault is injected here

    def copy_without_first_records(copy: Any, runs: list[Any]) -> Any:
        if copy.table == "hourly" and not skipped:
            skipped.extend(runs)
            runs = []
        return right(copy, runs)

    copies._build_row_changes_from_records = copy_without_first_records  # noqa: SLF001 - the fault is injected here


_ENGINE_FAULTS: dict[InjectedFault, Callable[[], None]] = {
    InjectedFault.EARLY: emit_in_shadow_mode,
    InjectedFault.TWICE: forget_emitted_windows,
    InjectedFault.MISCOPY: skip_copied_records,
}


def __getattr__(name: str) -> Any:
    """Create the module attribute ``app`` on first access: the demo app with an injected fault."""
    if name != "app":
        raise AttributeError(name)
    ordinary: Any = import_module("onceflow.demo.app")
    fault = InjectedFault(os.environ[FAULT_VARIABLE])
    if fault in _ENGINE_FAULTS:
        _ENGINE_FAULTS[fault]()
    else:
        for agent in (ordinary.delays_per_hour, ordinary.delays_by_weather):
            inject_record_fault_into_agent(agent, fault)
    globals()["app"] = ordinary.app
    return ordinary.app
