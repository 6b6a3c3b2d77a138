"""A program that features are added to, and its source file.

The engine inspects the code of agents, so a program is a module as a user would write it.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from textwrap import dedent, indent

RESULTS = "results"
"""The topic of all results. A value is ``[feature, record id or time, *what the code saw]``."""

PARTITIONERS_DIFFER = "partitioners differ"
"""The mistake by which the records of one key are in partitions with different numbers."""

_HEAD = """\
import asyncio
import dataclasses
import enum
import operator
from decimal import Decimal

import faust

import onceflow
from simulation.plain import database

app = {library}.App(
    "shop", broker="onceflow://localhost:9092", topic_partitions={partitions}{options}
)


def topic(*names):
    return app.topic(*names, key_type=str, value_serializer="json")


results = topic("results")
"""
_PAUSE = 'await asyncio.sleep(order["wait"])'


@dataclass
class Input:
    """An input topic. The values of a reference topic are numbers, and all others are orders.

    A topic that ``is_new`` is created just before its first record.
    """

    keyed_by: str
    partitions: int
    partitioner: str = "murmur2"
    is_reference: bool = False
    has_json_keys: bool = False
    weight: int = 1
    is_new: bool = False

    def encode_key(self, key):
        return key and (json.dumps(key) if self.has_json_keys else key).encode()


@dataclass
class Program:
    """The parts of a program. Its main agent runs all `steps` for each record of ``orders``.

    Attributes:
        state: The tables, timers and sinks that the steps use by customer.
        side_inputs: The other topics that must be partitioned like the main agent's input.
        mistakes: For each mistake, the names of which a refusal must give one.
        conditionally_assigned: The tables whose changed values are assigned only on some paths.
        second_agent: The topic of another agent with the same steps. On ``orders``, the two agents
            handle different kinds of records, because equal timestamps have no order.
    """

    partitions: int
    library: str = "onceflow"
    options: str = ""
    orders: str = 'topic("orders")'
    route: str = "direct"
    loop: str = "records"
    awaits: bool = False
    second_agent: str | None = None
    has_numeric_keys: bool = False
    has_keyless_record: bool = False
    has_failing_record: bool = False
    uses_event_time: bool = False
    writes_other_keys: bool = False
    inputs: dict[str, Input] = field(default_factory=dict)
    side_inputs: list[str] = field(default_factory=list)
    declarations: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    sinks: list[str] = field(default_factory=list)
    state: list[str] = field(default_factory=list)
    mistakes: dict[str, list[str]] = field(default_factory=dict)
    conditionally_assigned: list[str] = field(default_factory=list)

    @property
    def has_one_partition_per_customer(self):
        """Whether all records that the steps get for a customer are in one input partition."""
        return self.inputs["orders"].keyed_by == "customer" and self.second_agent != "returns"

    def add_input(self, name, keyed_by, **options):
        self.inputs[name] = Input(keyed_by, self.partitions, **options)

    def declare(self, text):
        self.declarations.append(dedent(text).strip())

    def add_table(self, name, options="", suffix="", kind="Table"):
        """Declare a table whose entries belong to the partitions of their customers."""
        arguments = ", ".join(filter(None, [f'"{name}"', options]))
        self.declare(f"{name} = app.{kind}({arguments}){suffix}")
        self.state.append(name)

    def add_step(self, name, text, seen=None):
        """Add code to the agents' loop, and send the expressions ``seen`` as a result.

        A line ``PAUSE`` calls a service if the program awaits.
        """
        lines = dedent(text).strip().splitlines()
        if seen:
            lines.append(f'await results.send(key=name, value=["{name}", order["id"], {seen}])')
        self.steps.append("\n".join(lines))

    def add_mistake(self, cause, *subjects):
        if subjects:
            self.mistakes.setdefault(cause, []).extend(subjects)

    def add_key_mistake(self, cause, *subjects):
        """Note a use of keys that is right only with one partition."""
        if self.partitions > 1:
            self.add_mistake(cause, *subjects)

    def write_source(self):
        blocks = [_HEAD.format_map(vars(self))]
        blocks += self.declarations
        if self.steps:
            blocks += self._write_agents()
        return "\n\n\n".join(each.strip() for each in blocks) + "\n"

    def _write_agents(self):
        blocks = [f"orders = {self.orders}"]
        if self.route == "send":
            blocks.append(_RELAY)
        if self.second_agent == "orders":
            blocks.append(self._write_agent("handle", self.route, 'order["kind"] == "return"'))
            blocks.append(self._write_agent("take_back", self.route, 'order["kind"] != "return"'))
            return blocks
        blocks.append(self._write_agent("handle", self.route))
        if self.second_agent:
            blocks.append(self._write_agent("take_back", "side"))
        return blocks

    def _write_agent(self, name, route, skipped=None):
        channel, stream = (each.format(name=name) for each in _ROUTES[route])
        loop = self.loop if name == "handle" else "records"
        arguments = [channel]
        if loop == "concurrency":
            arguments.append("concurrency=4")
        if self.sinks:
            arguments.append(f"sink=[{', '.join(self.sinks)}]")
        finish = ["event.ack()"] if loop == "noack" else []
        body = ["\n    ".join([f"if {skipped}:", *finish, "continue"])] if skipped else []
        body += ['customer = order["customer"]', "name = str(customer)", *self.steps, *finish]
        lines = "\n".join(body).splitlines()
        text = "\n".join(
            each.replace("PAUSE", _PAUSE) for each in lines if self.awaits or "PAUSE" not in each
        )
        if loop == "take":
            text = f"for order in some:\n{indent(text, '    ')}"
            head = f"async for some in {stream}.take(3, within=0.1):"
        elif self.uses_event_time or finish:
            text = f"order = event.value\n{text}"
            head = f"async for event in {stream}{'.noack()' * len(finish)}.events():"
        else:
            head = f"async for order in {stream}:"
        signature = f"@app.agent({', '.join(arguments)})\nasync def {name}(stream):"
        return f"{signature}\n    {head}\n{indent(text, ' ' * 8)}"


_ROUTES = {
    "direct": ("orders", "stream"),
    "side": ('topic("returns")', "stream"),
    "stream.group_by": ("orders", 'stream.group_by("customer", name="{name}-customer")'),
    "app.group_by": ('app.group_by(orders, "customer", name="{name}-customer")', "stream"),
    "send": ("checked", "stream"),
}
_RELAY = """\
checked = topic("checked")


@app.agent(orders)
async def check(stream):
    async for order in stream:
        await checked.send(key=str(order["customer"]), value=order)
"""
