"""A metering program that window features are added to, and its source file.

Each record has a power of two as its ``cents``, so a total shows which records it has counted.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from textwrap import indent

from simulation.plain.program import Input
from simulation.plain.windows.kinds import Calendar, Hopping, Sessions, Sliding, show_seconds

IDS = "ids-deduplicate"
JOIN = "matches"
JOIN_GRACE_MS = 10_000
JOINED = "requests", "responses"
DORMANT = "usage.dormant"
EMPTY = "usage.empty"
NEW = "usage.new"

_HEAD = """\
import json
import operator

import onceflow

app = onceflow.App("shop", broker="onceflow://localhost:9092", topic_partitions={partitions})
results = app.topic("results", key_type=str, value_serializer="json")
"""
_READER = """\
def read(table, customer):
    try:
        return table[customer].value()
    except onceflow.errors.ClosedWindowError:
        return None
"""
_RELAY = """\
checked = app.topic("checked", key_type=str, value_serializer="json")


@app.agent(usage)
async def check(stream):
    async for use in stream:
        await checked.send(key=use["customer"], value=use)
"""
_ROLL_UP = """\
@app.agent(subtotals)
async def roll_up(stream):
    async for customer, cents in stream.items():
        {table}[customer] += cents
"""
_BATCH_LOOP = """\
async for batch in {stream}.batches():
{updates}
    for use in map(json.loads, batch.values):
        await results.send(key=use["customer"], value=["seen", use["serial"], {{}}])"""
_RECORD_LOOP = """\
async for use in {stream}:
    customer = use["customer"]
{updates}
    await results.send(key=customer, value=["seen", use["serial"], {{{reads}}}])"""


@dataclass
class Table:
    """A windowed table, set table or aggregate that adds up the cents of each customer.

    Attributes:
        grace_ms: The grace period, or with `expires`, the value of that option.
        is_read: Whether the agent sends the running total after each record.
        rollup: The table to which the callback adds each result.
        is_written_by_callback: Whether it is a roll-up that no topic leads to.
        waits_for_sources: Whether it is a roll-up, or a table behind a pattern.
    """

    name: str
    windows: Hopping | Calendar | Sessions | Sliding
    grace_ms: int
    expires: bool = False
    is_set: bool = False
    has_key_index: bool = False
    is_read: bool = False
    rollup: Table | None = None
    is_written_by_callback: bool = False
    waits_for_sources: bool = False

    @property
    def has_watermark(self):
        """With ``expires=``, that needs a chain or a pattern. Else newer records close windows."""
        return not self.expires or bool(self.rollup) or self.waits_for_sources

    @property
    def has_fixed_bounds(self):
        return isinstance(self.windows, Hopping | Calendar)

    @property
    def has_final_results(self):
        return not (self.is_set or isinstance(self.windows, Sliding))

    @property
    def closing_option(self):
        return f"{'expires' if self.expires else 'grace'}={show_seconds(self.grace_ms)}"


@dataclass
class Program:
    """The parts of a program, and the traits of its input.

    Attributes:
        unit_ms: The event time that passes in a second of input. Windows are about that long.
        period: The calendar period of which the input has a few, if it is historical.
        zone: The zone of calendar windows and local times.
        clock_change: A day on which that zone changes its clocks.
        time_form: How the field ``at`` has the event time. With None, it is the Kafka timestamp.
        topics: The topics of the main agent.
        deduplication: The object whose ``deduplicate()`` is called, and the scope.
        join: Which unmatched records the join of `JOINED` emits, if there is one.
        traits: The irregularities of the input.
        mistakes: For each mistake, the names of which a refusal must give one.
    """

    partitions: int
    start_ms: int
    zone: str
    clock_change: str
    unit_ms: int = 1000
    period: str | None = None
    time_form: str | None = None
    topics: list[str] = field(default_factory=lambda: ["usage.acme"])
    is_pattern: bool = False
    added_partitions: int = 0
    route: str = "direct"
    tables: list[Table] = field(default_factory=list)
    is_aggregated: bool = False
    catches_closed_windows: bool = False
    deduplication: tuple[str, str] | None = None
    join: str | None = None
    traits: set[str] = field(default_factory=set)
    mistakes: dict[str, list[str]] = field(default_factory=dict)
    sinks = ()

    @property
    def inputs(self):
        names = [*self.topics * bool(self.tables), *JOINED * bool(self.join)]
        keyed_by = "customer" if self.route == "direct" else "device"
        return {
            name: Input(keyed_by, self.count_partitions(name), is_new=name == NEW) for name in names
        }

    def count_partitions(self, topic):
        return self.partitions + self.added_partitions * (topic == NEW)

    @property
    def join_interval_ms(self):
        return -self.unit_ms // 4, self.unit_ms // 2

    def write_source(self):
        blocks = [_HEAD.format_map(vars(self))]
        for table in self.tables:
            blocks += self._write_aggregate(table) if self.is_aggregated else self._write(table)
        if self.tables:
            blocks += self._write_agent()
        if self.join:
            blocks.append(self._write_join())
        return "\n\n\n".join(each.strip() for each in blocks) + "\n"

    def _write_topic(self, names):
        options = [names, "key_type=str", 'value_serializer="json"']
        if self.time_form:
            options.append('time="at"')
        if self.time_form == "local":
            options.append(f'time_zone="{self.zone}"')
        return f"app.topic({', '.join(options)})"

    def _write(self, table):
        name = table.name
        blocks = self._write(table.rollup) if table.rollup else []
        options = [f'"{name}"'] if table.is_set else [f'"{name}"', "default=int"]
        if table.has_final_results:
            blocks += self._write_callback(table)
            options.append(f"on_window_close=report_{name}")
        arguments = [*table.windows.arguments]
        if not isinstance(table.windows, Sliding):
            arguments.append(table.closing_option)
        if table.has_key_index:
            arguments.append("key_index=True")
        declared = f"app.{'Set' * table.is_set}Table({', '.join(options)})"
        return [*blocks, f"{name} = {declared}.{table.windows.method}({', '.join(arguments)})"]

    def _write_callback(self, table):
        lines = [
            f"async def report_{table.name}(key, cents):",
            "customer, (start, end) = key",
            f'await results.send(key=customer, value=["{table.name}", start, end, cents])',
        ]
        if not table.rollup:
            return ["\n    ".join(lines)]
        if table.rollup.is_written_by_callback:
            return ["\n    ".join([*lines, f"{table.rollup.name}[customer] += cents"])]
        return [
            'subtotals = app.topic("subtotals", key_type=str, value_type=int)',
            "\n    ".join([*lines, "await subtotals.send(key=customer, value=cents)"]),
            _ROLL_UP.format(table=table.rollup.name),
        ]

    def _write_aggregate(self, table):
        name = table.name
        kind = "Windows" if table.has_fixed_bounds else "Sessions"
        arguments = [each for each in table.windows.arguments if not each.startswith("merge=")]
        emitted = ["changes"] * table.has_fixed_bounds + ["final"] * (not table.expires)
        outputs = [
            f'onceflow.Output(app.topic("{each}.{name}", value_serializer="raw"), emit="{each}")'
            for each in emitted
        ]
        lines = [
            f'{name} = app.windowed_aggregate(\n    "{name}"',
            f"onceflow.{kind}({', '.join([*arguments, table.closing_option])})",
            'key="customer", value="cents", aggregates=("sum",)',
            f"output=[{', '.join(outputs)}],\n)",
        ]
        return [",\n    ".join(lines)]

    def _write_agent(self):
        listed = ", ".join(f'"{each}"' for each in self.topics)
        blocks = [
            f"usage = {self._write_topic('pattern="usage[.]"' if self.is_pattern else listed)}"
        ]
        if self.route == "send":
            blocks.append(_RELAY)
        if self.catches_closed_windows:
            blocks.append(_READER)
        channel = _CHANNELS.get(self.route, "usage")
        stream = "stream"
        if self.deduplication:
            owner, scope = self.deduplication
            within = show_seconds(self.unit_ms // 20)
            arguments = f'"id", scope="{scope}", within={within}, name="ids"'
            if owner == "app":
                channel = f"app.deduplicate({channel}, {arguments})"
            else:
                stream += f".deduplicate({arguments})"
        if self.route == "stream.group_by":
            stream += '.group_by("customer", name="customer")'
        loop = indent(self._write_loop(stream), "    ")
        return [*blocks, f"@app.agent({channel})\nasync def meter(stream):\n{loop}"]

    def _write_loop(self, stream):
        if self.is_aggregated:
            updates = "\n".join(f"    {each.name}.update(batch)" for each in self.tables)
            return _BATCH_LOOP.format(stream=stream, updates=updates)
        updates = []
        reads = []
        for table in self.tables:
            entry = f"{table.name}[customer]"
            total = f"{entry}.value()"
            if table.is_set:
                updates.append(f'    {entry}.add(use["cents"])')
                total = f"sum({total})"
            else:
                updates.append(f'    {entry} += use["cents"]')
                if self.catches_closed_windows:
                    total = f"read({table.name}, customer)"
            if table.is_read:
                reads.append(f'"{table.name}": {total}')
        return _RECORD_LOOP.format(
            stream=stream, updates="\n".join(updates), reads=", ".join(reads)
        )

    def _write_join(self):
        sides = [self._write_topic(f'"{each}"') for each in JOINED]
        if self.route != "direct":
            sides = [f'app.group_by({each}, "customer", name="customer")' for each in sides]
        within = ", ".join(map(show_seconds, self.join_interval_ms))
        return f"""
requests = {sides[0]}
responses = {sides[1]}


@app.agent(app.join(requests, responses, within=({within}), how="{self.join}", name="{JOIN}"))
async def match(stream):
    async for customer, pair in stream.items():
        serials = [each and each["serial"] for each in pair]
        await results.send(key=customer, value=["pair", *serials])
"""


_CHANNELS = {"app.group_by": 'app.group_by(usage, "customer", name="customer")', "send": "checked"}
