"""Describes an application as independent parts, and writes its source code.

The engine finds some declarations by inspecting the code of agents. So a program is real source
code, as a user would write it, and not a closure with options.
"""

from __future__ import annotations

from dataclasses import dataclass
from textwrap import indent

COUNTERS = ("count", "set", "object")
"""The kinds of state with which an agent counts the records of each key."""

WINDOWS = ("tumbling", "hopping", "session", "aggregate")

SHIFTS_S = {"east_s": 8, "west_s": -8}
"""The fields that have a record's time in other zones, with their offsets."""

_HEADER = """\
import dataclasses, operator
import attrs, faust, msgspec, pydantic
import onceflow

app = onceflow.App("shop", **SETTINGS)

def topic(name, key_type=str, **options):
    return app.topic(name, key_type=key_type, value_serializer="json", **options)

def is_even(key, headers):
    return int(headers["second"]) % 2 == 0

payments, handled = topic("payments"), topic("handled")
"""

_WITNESS = """
@app.agent({source})
async def note_{name}(stream):
    async for record in stream:
        await handled.send(value=["{name}", record["id"], "{code}"])
"""

_CLASS_HEADS = {
    "dataclass": "@dataclasses.dataclass(kw_only=True)\nclass {}:",
    "attrs": "@attrs.define(kw_only=True)\nclass {}:",
    "pydantic": "class {}(pydantic.BaseModel):",
    "msgspec": "class {}(msgspec.Struct, kw_only=True):",
    "faust": "class {}(faust.Record):",
}
LIBRARIES = tuple(_CLASS_HEADS)
_ALIASES = {
    "pydantic": 'pydantic.Field(0, alias="seen")',
    "msgspec": 'msgspec.field(default=0, name="seen")',
}


@dataclass(frozen=True)
class Part:
    """An agent with its state and sink. Its results go to the topic ``<name>-results``.

    Attributes:
        source: "payments", which all parts share, or "own" for the topic ``<name>-input``.
        time: The source code of the ``time=`` of its own topic, if it has one.
        is_selective: Whether it reads only the records of even seconds from its own topic.
        unique: The field by which it deduplicates its own topic, which then has duplicates.
        pinned_agent: The agent's former function, if ``name=`` keeps that name.
        grouping: "app" for ``app.group_by()``, "stream" for ``stream.group_by()``, or "".
        partitions: The partition count of the repartition topic and the table.
        state: One of `COUNTERS` or `WINDOWS`, "timers", "join", "indexed" for a window with an
            entry per record, or "".
        counter: How the class of the values declares its count: "seen" is an integer, "list"
            is another type, "total" is another name, and "alias" has both names.
        points: Whether the class has a second field: "default", "required" or "".
        value_type: "class", "union", "default" for only ``default=Class``, or "" for dicts.
        is_replaced: Whether the agent assigns a new object instead of the one that it has read.
        has_premium: Whether the union has a further member, which the agent assigns.
    """

    name: str
    is_present: bool = True
    source: str = "payments"
    key_type: str = "str"
    time: str = ""
    is_selective: bool = False
    unique: str = ""
    on_error: str = ""
    agent: str = "book"
    pinned_agent: str = ""
    fee: int = 1
    has_key_order: bool = False
    grouping: str = ""
    group_name: str = "owner"
    group_key: str = "customer"
    partitions: int = 2
    state: str = ""
    table: str = "state"
    size_s: int = 2
    step_s: int = 1
    gap_s: float = 0.5
    closing: str = "grace=1"
    has_key_index: bool = False
    timer_s: int = 3
    clock: str = "event"
    library: str = "dataclass"
    class_name: str = "Account"
    counter: str = "seen"
    points: str = ""
    value_type: str = "class"
    is_replaced: bool = False
    has_premium: bool = False
    sink: str = ""
    sink_name: str = "ledger"

    @property
    def input(self) -> str:
        return "payments" if self.source == "payments" else f"{self.name}-input"

    @property
    def shift_s(self) -> int:
        return SHIFTS_S.get(self.time.strip('"'), 0)

    @property
    def is_valid(self) -> bool:
        """Whether onceflow supports this combination of features, and the oracle can judge it."""
        return not (
            (self.has_key_order and self.state not in {"", "count", "object"})
            or (self.grouping == "stream" and (self.has_key_order or self.state == "aggregate"))
            or (self.state == "join" and (self.grouping or self.source == "own"))
            or (self.sink and self.state not in {"", *COUNTERS})
            or (self.counter == "alias" and self.library not in _ALIASES)
            or (self.has_premium and (self.counter != "seen" or self.points))
            or (self.key_type != "str" and self.grouping)
            or ((self.time or self.is_selective or self.unique) and self.source != "own")
            or (self.unique and (self.is_selective or self.key_type != "str"))
        )


def has_join(parts: list[Part]) -> bool:
    return any(each.state == "join" for each in parts)


def write_program(parts: list[Part], code: str) -> str:
    """Return the source of the "old" or "new" code, which needs the globals of `Site.load`.

    Beside the parts, an agent reports which code has handled each record of a shared input.
    """
    text = _HEADER + _WITNESS.format(source="payments", name="payments", code=code)
    if has_join(parts):
        text += _WITNESS.format(source='receipts := topic("receipts")', name="receipts", code=code)
    return text + "".join(_write_part(each, code) for each in parts if each.is_present)


def _write_part(part: Part, code: str) -> str:
    """Return the part's source. In the templates, ``$`` stands for the name of the part."""
    reading = f", time={part.time}" * bool(part.time) + ", select=is_even" * part.is_selective
    source = f'topic("$-input", {part.key_type}{reading})' if part.source == "own" else "payments"
    if part.unique:
        source = f'app.deduplicate({source}, "{part.unique}", name="$", within=600, scope="key")'
    grouping = f'"{part.group_key}", name="$-{part.group_name}", partitions={part.partitions}'
    stream = f"stream.group_by({grouping})" if part.grouping == "stream" else "stream"
    if part.grouping == "app":
        source = f"app.group_by({source}, {grouping})"
    if part.state == "join":
        source = f'app.join(payments, receipts, within=(0, 1.5), grace=1, name="$-{part.table}")'
    options = [
        f'name="shop.$_{part.pinned_agent}"' * bool(part.pinned_agent),
        f'on_error="{part.on_error}"' * bool(part.on_error),
        'concurrency=2, in_order="key"' * part.has_key_order,
        f'sink=[DATABASES["$"].sink("{part.sink}", "$_{part.sink_name}")]' * bool(part.sink),
    ]
    lines = [
        '\n$_results = topic("$-results")',
        *_write_state(part),
        f"\n@app.agent({', '.join(filter(None, [source, *options]))})",
        f"async def $_{part.agent}(stream):",
        indent("\n".join(_write_loop(part, stream, code)), "    "),
    ]
    return "\n".join(lines).replace("$", part.name) + "\n"


def _write_state(part: Part) -> list[str]:
    name = f'"$-{part.table}"'
    table = f"$_table = app.Table({name}, partitions={part.partitions}"
    windows = f"{table}, default=int, on_window_close=$_close)"
    closes = [
        "async def $_close(key, cents):",
        '    await $_results.send(key=key[0], value={"window": key[1], "sum": cents})',
    ]
    if part.state == "object":
        return _write_class(part, table)
    return {
        "count": [f"{table}, default=int)"],
        "indexed": [
            f"{table}, default=int, per_partition=True)",
            f"$_table = $_table.tumbling(10**9, key_index={part.has_key_index})",
        ],
        "set": [f"$_table = app.SetTable({name}, partitions={part.partitions})"],
        "tumbling": [*closes, f"{windows}.tumbling({part.size_s}, {part.closing})"],
        "hopping": [*closes, f"{windows}.hopping({part.size_s}, {part.step_s}, {part.closing})"],
        "session": [*closes, f"{windows}.session({part.gap_s}, merge=operator.add, grace=1)"],
        "aggregate": [
            f"$_table = app.windowed_aggregate({name}, onceflow.Windows({part.size_s}, grace=1),",
            '    key="account", value="cents", aggregates=("sum",),',
            '    output=onceflow.Output(app.topic("$-results"), emit="final"))',
        ],
        "timers": [
            "async def $_remind(key, number):",
            '    await $_results.send(value={"id": number})',
            f'$_table = app.Timers({name}, on_due=$_remind, clock="{part.clock}")',
        ],
    }.get(part.state, [])


def _write_class(part: Part, table: str) -> list[str]:
    if not part.value_type:
        return [f'{table}, default=lambda: {{"seen": 0}})']
    head, name = _CLASS_HEADS[part.library], f"$_{part.class_name}"
    counter, start = {
        "seen": ("seen: int = 0", ""),
        "list": ("seen: list[int]", "seen=[], "),
        "total": ("total: int = 0", ""),
        "alias": (f"total: int = {_ALIASES.get(part.library)}", ""),
    }[part.counter]
    points = {"default": ["points: int = 0"], "required": ["points: int"], "": []}[part.points]
    fields = sorted([counter, *points], key=lambda each: "=" in each)
    lines = [head.format(name), *(f"    {each}" for each in fields)]
    default = f"lambda: {name}({start}{'points=0' * bool(points)})"
    if part.value_type == "default":
        return [*lines, f"{table}, default={name})"]
    if part.value_type == "union":
        lines += [head.format("$_Closed"), "    reason: str", f"$_Account = {name}"]
        name += " | $_Closed"
    if part.has_premium:
        lines += [head.format("$_Premium"), "    level: int", "    seen: int"]
        name += " | $_Premium"
    return [*lines, f"{table}, default={default}, value_type={name})"]


def _write_loop(part: Part, stream: str, code: str) -> list[str]:
    if part.state == "aggregate":
        return ["async for batch in stream.batches():", "    $_table.update(batch)"]
    body = ['await SERVICE.call("$")', *_write_update(part)]
    if part.state in {"", "join", "indexed", *COUNTERS}:
        body += [
            f'result |= {{"id": record["id"], "code": "{code}", "fee": {part.fee}}}',
            "await $_results.send(value=result)",
            *(['yield {"id": record["id"]}'] if part.sink else []),
        ]
    target = "(record, receipt)" if part.state == "join" else "record"
    return [f"async for key, {target} in {stream}.items():", indent("\n".join(body), "    ")]


def _write_update(part: Part) -> list[str]:
    if part.state in WINDOWS:
        return ['$_table[key] += record["cents"]']
    if part.state == "object":
        return _write_object_update(part)
    listed = "sum(each.startswith(f'{key} ') for each in $_table.keys())"
    due = f"faust.current_event().timestamp + {part.timer_s}"
    return {
        "": ["result = {}"],
        "count": ["$_table[key] += 1", 'result = {"count": $_table[key]}'],
        "indexed": [
            "$_table[key] += 1",
            "$_table[f\"{key} {record['id']}\"] += 1",
            f'result = {{"count": {listed if part.has_key_index else "$_table[key].value()"}}}',
        ],
        "set": ['$_table[key].add(record["id"])', 'result = {"count": len($_table[key])}'],
        "timers": [f'$_table.set(f"{{key}} {{record[\'id\']}}", at={due}, value=record["id"])'],
        "join": ['if record["id"] != receipt["id"]:', "    continue", "result = {}"],
    }[part.state]


def _write_object_update(part: Part) -> list[str]:
    field = "total" if part.counter in {"total", "alias"} else "seen"
    count = f"account.{field}" if part.value_type else 'account["seen"]'
    lines = ["account = $_table[key]", f"{count} += 1"]
    if part.counter == "list":
        lines[1], count = f'{count} = [*{count}, record["id"]]', f"len({count})"
    points = ["account.points += 1", 'result["points"] = account.points'] if part.points else []
    lines += [f'result = {{"count": {count}}}', *points]
    if part.is_replaced and part.value_type:
        keyword = "seen" if (part.counter, part.library) == ("alias", "pydantic") else field
        fields = f"{keyword}=account.{field}{', points=account.points' * bool(points)}"
        lines.append(f"account = $_{part.class_name}({fields})")
    if part.has_premium:
        lines.append("account = $_Premium(level=1, seen=account.seen)")
    return [*lines, "$_table[key] = account"]
