"""Scenarios in which ``after=``, merges and sorted topics could wait for each other in a cycle.

The random plans have one followed topic, and so reach few of these combinations.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from onceflow.engine.runtime.wait_chain import find_order_wait
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

INPUTS = ("a", "b", "x", "y")
PARTITIONS = 2
PATIENCE_S = 20
"""Less than in other scenarios, because a worker that waits for a table polls often."""

HEADER = f"""
import onceflow

accepted = dict(ignore_diagnostics=["order_not_kept"])  # A cycle must still not stall.
app = onceflow.App("{APP_ID}", topic_partitions={PARTITIONS}, **accepted, **settings)
a, b, x, y, out = [app.topic(name, key_type=str) for name in {(*INPUTS, "out")}]

def group_of(value):
    return f"k{{value % 3}}"
"""
REPARTITION = """
by_{topic} = app.group_by({topic}, group_of, name="{topic}")
"""
SEND = """
by_{topic} = app.topic("by_{topic}", key_type=str)

@app.agent({topic})
async def rekey_{topic}(stream):
    async for value in stream:
        await by_{topic}.send(key=group_of(value), value=value)
"""
AGENT = """
@app.agent({topic}, name="{name}", after=[{after}], wait=float("inf"), order={order!r})
async def {name}(stream):
    {loop}
            await out.send(value=["{name}", value, key, {{{lookups}}}])
"""
LOOKUPS = {"latest": ".get(key)", "versions": "[key].value()"}
ITEMS = "async for key, value in stream.items():"
GROUP_BY = 'async for key, value in stream.group_by(group_of, name="own").items():'
TAKE = """async for events in stream.take_events(2, within=0.02):
        for key, value in [(each.key, each.value) for each in events]:"""


class Reader(NamedTuple):
    """An agent. Its tables are named after their kind and topic, as in ``latest_x``."""

    topic: str
    tables: tuple[str, ...]
    order: str | None = None
    loop: str = ITEMS

    @property
    def after(self) -> list[str]:
        """All its tables, except for those that would form a cycle of ``after=`` alone."""
        own = ("y", "by_a") if self.topic == "y" else (self.topic,)
        return [each for each in self.tables if _topic_of(each) not in own]


def _topic_of(table: str) -> str:
    return table.partition("_")[2]


def _draw_reader(rng: Random) -> Reader:
    topic = rng.choice(("a", "a", "b", "b", "by_a", "by_a", "by_b", "y"))
    followed = rng.choices(("x", "x", "y", "y", "by_a"), k=rng.choice((1, 2, 2, 3)))
    tables = sorted({f"{rng.choice(('latest', 'versions'))}_{each}" for each in followed})
    loop = rng.choice((ITEMS, ITEMS, TAKE, GROUP_BY if topic in INPUTS else ITEMS))
    order = None if loop is TAKE else rng.choice((None, "time", "time"))
    return Reader(topic, tuple(tables), order, loop)


def _write_program(readers: dict[str, Reader], routes: Sequence[str]) -> str:
    source = HEADER + "".join(e.format(topic=t) for t, e in zip("ab", routes, strict=True))
    for table in sorted({table for each in readers.values() for table in each.tables}):
        history = ", history=3600" * table.startswith("versions")
        source += f'{table} = app.Table("{table}"{history}).follow({_topic_of(table)})\n'
    for name, reader in readers.items():
        # A list of records has no single time at which a versioned table could be read.
        read = [e for e in reader.tables if reader.loop is not TAKE or e.startswith("latest")]
        fields = reader._asdict() | {"after": ", ".join(reader.after)}
        lookups = ", ".join(f'"{each}": {each}{LOOKUPS[each.partition("_")[0]]}' for each in read)
        source += AGENT.format(name=name, lookups=lookups, **fields)
    return source


def _make_app(source: str, settings: dict) -> Any:
    exec(source, names := {"__name__": "program", "settings": settings})
    return names["app"]


def _describe_waits(worker: SimulatedWorker) -> str:
    if worker.runtime is None:
        return "The worker has exited."
    intake, lines = worker.runtime.intake, []
    for partition, at in sorted(intake.inputs.items()):
        if (wait := find_order_wait(intake, at)) or at.held_by:
            lines.append(f"{partition} waits: {at.held_by} {wait}")
    return "\n".join(lines)


def _run(
    simulation: Simulation,
    *agents: Reader,
    routes: Sequence[str] = (REPARTITION,) * 2,
    **settings: int,
) -> None:
    """Process a backlog at the first start, another after a restart, and then live records.

    Each agent must get each record once, and see all older changes of its tables in ``after=``. A
    record's value is its time in seconds.
    """
    rng, kafka = simulation.scheduler.get_random("records"), simulation.kafka
    readers = {f"agent{number}": each for number, each in enumerate(agents)}
    source = _write_program(readers, routes)
    used = {name for each in agents for name in (each.topic, *map(_topic_of, each.tables))}
    for topic in (*INPUTS, "by_a", "by_b", "out"):
        kafka.create_topic(topic, PARTITIONS)
    worker = simulation.add_worker(partial(_make_app, source, settings))
    begin_ms, records, expected = int(simulation.scheduler.wall_s - 1000) * 1000, [], []

    def is_done() -> bool:
        lag = kafka.lag(APP_ID, [each for each in INPUTS if each in used])
        return len(kafka.records("out")) >= len(expected) and not lag

    def append() -> None:
        topic, key, value = rng.choice(INPUTS), f"k{rng.randrange(3)}", len(records)
        partition, at_ms = partition_for(key.encode(), PARTITIONS), begin_ms + value * 1000
        kafka.append(topic, key.encode(), b"%d" % value, partition=partition, timestamp_ms=at_ms)
        records.append((topic, key, value))
        expected.extend((n, value) for n, e in readers.items() if e.topic in (topic, f"by_{topic}"))

    for backlog, live in ((12, 0), (48, 30)):
        for _ in range(backlog):
            append()
        worker.start()
        for _ in range(live):
            simulation.sleep(0.05)
            append()
        if not simulation.wait_until(is_done, PATIENCE_S):
            simulation.report_problem("stalled", f"{source}\n{_describe_waits(worker)}")
            return
        worker.shut_down()
        simulation.wait_until(lambda: worker.process is None, PATIENCE_S)
    _check_output(simulation, readers, records, expected)


def _check_output(
    simulation: Simulation, readers: dict[str, Reader], records: list[tuple], expected: list[tuple]
) -> None:
    sent = [json.loads(each.value) for each in simulation.kafka.records("out")]
    for problem in compare("send", [(name, value) for name, value, *_ in sent], expected):
        simulation.report_problem(*problem)
    for name, value, key, seen in sent:
        if stale := _find_stale_tables(readers[name], key, seen, records[:value]):
            simulation.report_problem("stale lookup", f"{name} of {readers} at {value}: {stale}")


def _find_stale_tables(reader: Reader, key: str, seen: dict, older: list[tuple]) -> list[str]:
    """Return the tables in ``after=`` that lacked the last of the ``older`` changes of a key."""
    if reader.loop is GROUP_BY:  # It waits before its repartition, and so for another partition.
        return []
    latest = {topic: value for topic, other_key, value in older if other_key == key}
    return [
        table
        for table, value in seen.items()
        if table in reader.after
        and (-1 if value is None else value) < latest.get(_topic_of(table), -1)
    ]


def drawn_waits(simulation: Simulation) -> None:
    """The seed decides the agents and their tables, how keys change, and the in-flight limit."""
    rng = simulation.scheduler.get_random("program")
    readers = [_draw_reader(rng) for _ in range(rng.randint(2, 4))]
    limits = rng.choice(({}, {"in_flight_records": rng.choice((3, 8)), "run_records": 2}))
    _run(simulation, *readers, routes=rng.choices((REPARTITION, SEND), k=2), **limits)


def wait_before_an_own_repartition(simulation: Simulation) -> None:
    """The table is merged with a sorted topic, whose source waits for the table."""
    _run(simulation, Reader("a", ("latest_x",), "time", GROUP_BY))


def wait_before_a_shared_repartition(simulation: Simulation) -> None:
    """The same, but another agent makes the source wait."""
    _run(simulation, Reader("a", ("versions_x",)), Reader("by_a", ("latest_x",), "time"))


def wait_for_a_table_of_a_sorted_topic(simulation: Simulation) -> None:
    """The table follows a sorted topic, whose source waits for the table."""
    _run(simulation, Reader("a", ("versions_by_a",)), Reader("by_a", (), "time"))


def wait_for_another_merge(simulation: Simulation) -> None:
    """Each of two merges has an input that waits for a table of the other."""
    first, second = ("latest_x", "versions_y"), ("latest_y", "versions_x")
    _run(simulation, Reader("a", first), Reader("b", second))


def wait_for_a_table_that_waits(simulation: Simulation) -> None:
    """An input of a merge waits for a topic outside of it, which waits for the merge."""
    _run(simulation, Reader("a", ("latest_x", "versions_y")), Reader("y", ("versions_x",)))


WAIT_SCENARIOS = {
    each.__name__: each
    for each in (
        drawn_waits,
        wait_before_an_own_repartition,
        wait_before_a_shared_repartition,
        wait_for_a_table_of_a_sorted_topic,
        wait_for_another_merge,
        wait_for_a_table_that_waits,
    )
}
