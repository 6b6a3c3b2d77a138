"""Writes the program of a design for `chains`, as the source code that a user would write.

Each stage adds up weights, sends each result to its topic ``results<n>``, and passes it on without
a timestamp. A sentinel has the weight 0.
"""

from __future__ import annotations

import json
import linecache
import zlib
from textwrap import indent

import onceflow
from simulation.workers.chain_design import AGGREGATES, JOINS, WINDOWS, Design
from simulation.workers.chain_oracle import regroup

IDLE_AFTER_S = 2

_WINDOW = 'app.Table("stage{n}", default=int, on_window_close=emit{n}{late})'
_AGGREGATE = (
    'app.windowed_aggregate("stage{n}", onceflow.%s, grace={grace}{late}), value="weight", '
    'aggregates=("sum",), output=onceflow.Output({output}, emit="final", keys=keys, values=values))'
)
_JOIN = 'app.join({left}, {right}, within={within}, grace={grace}, how="{kind}", name="j{n}"{late})'
_DECLARATIONS = {
    "tumbling": _WINDOW + ".tumbling({size}, grace={grace})",
    "hopping": _WINDOW + ".hopping(2 * {size}, {size}, grace={grace})",
    "session": _WINDOW + ".session({size}, merge=add, grace={grace})",
    "sliding": 'app.Table("stage{n}", default=int{late}).sliding({size}, merge=add, grace={grace})',
    "timers": 'app.Timers("stage{n}", on_due=emit{n}, grace={grace})',
    "ttl": 'app.Table("stage{n}", ttl={ttl}, on_expire=emit{n})',
    "tumbling_aggregate": _AGGREGATE % "Windows({size}",
    "hopping_aggregate": _AGGREGATE % "Windows(2 * {size}, {size}",
    "session_aggregate": _AGGREGATE % "Sessions({size}",
    **dict.fromkeys(JOINS, _JOIN),
}
_WRITES = {
    **dict.fromkeys(WINDOWS, "stage{n}[key] += weight"),
    "sliding": "stage{n}[key] += weight\ntotal = stage{n}[key].value()",
    "timers": """\
end = (at_ms // {size}000 + 1) * {size}
timer = stage{n}.get((key, end))
stage{n}.set((key, end), end, weight + (timer.value if timer else 0))""",
    "ttl": """\
entry = key, at_ms // {size}000
last_ms, before = stage{n}.get(entry, (0, 0))
stage{n}[entry] = [max(last_ms, at_ms), before + weight]""",
}
_RESULTS = {
    **dict.fromkeys(WINDOWS, "round(entry[1][1] * 1000), value"),
    "timers": "entry[1] * 1000, value",
    "ttl": "value[0] + {ttl}000, value[1]",
}
"""How a callback computes the time and the weight of its result."""
_CALLBACK = "async def emit{n}(entry, value):\n    key, at_ms, weight = entry[0], %s\n"
_AGENT = """\
@app.agent({topic}, order=ORDER)
async def {name}(stream):
    async for event in {stream}.events():
        key, at_ms, weight = event.key, round(event.timestamp * 1000), weigh(event.value)
        if weight:
"""
_BATCH_AGENT = """\
@app.agent({topic})
async def {name}(stream):
    async for batch in stream.batches():
        stage{n}.update(batch)"""


def pack(key: str, weight: int) -> dict:
    return {"group": regroup(key), "weight": weight}


def weigh(value: dict | tuple) -> int:
    """Return the weight of a record, or of a join's pair."""
    return value["weight"] if isinstance(value, dict) else sum(map(weigh, filter(None, value)))


def keys(windows) -> list[bytes]:
    return windows.to_arrow()["key"].cast("binary").to_pylist()


def values(windows) -> list[bytes]:
    rows = zip(keys(windows), windows.to_arrow()["sum"].to_pylist(), strict=True)
    return [json.dumps(pack(key.decode(), weight)).encode() for key, weight in rows]


def get_results_topic(design: Design, number: int) -> str:
    """Return the topic that shows a stage's results. An aggregate has only one final output."""
    is_link = design.stages[number].kind in AGGREGATES and number + 1 < len(design.stages)
    return f"link{number + 1}" if is_link else f"results{number}"


def list_links(design: Design, last: int) -> list[str]:
    """Return the topics between the stages up to the stage ``last``."""
    return [f"link{n}" for n in range(1, last + 1) if design.stages[n].link != "direct"]


def list_topics(design: Design) -> list[str]:
    results = [f"results{number}" for number in range(len(design.stages))]
    return [*design.get_readers(), *list_links(design, len(design.stages) - 1), *results]


class ProgramWriter:
    """``deployment`` is 0 before the restart that changes the grace periods, and 1 after it."""

    def __init__(self, design: Design, deployment: int, settings: dict) -> None:
        self.design, self.deployment, self.settings = design, deployment, settings

    def make_app(self) -> onceflow.App:
        variables, source = {"__name__": "chain"}, self.write()
        # The engine finds reads in the source code, and caches by file name.
        file = f"chain{self.deployment}-{zlib.crc32(source.encode()):08x}.py"
        linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
        exec(compile(source, file, "exec"), variables)
        return variables["app"]

    def write(self) -> str:
        design = self.design
        options = 'key_type=str, value_serializer="json"'
        options += f", idle_after={IDLE_AFTER_S}" * design.has("idle_after")
        lines = [
            "from operator import add\nimport onceflow",
            f"from {__name__} import keys, pack, values, weigh",
            'ORDER = "time"' if design.has("time_order") else "ORDER = None",
            f'app = onceflow.App("chain", topic_partitions={design.partitions}, **{self.settings})',
            *(f'{name} = app.topic("{name}", {options})' for name in list_topics(design)),
        ]
        for number in design.declared:
            kind = design.stages[number].kind
            if kind in _RESULTS:
                head = self.fill(_CALLBACK % _RESULTS[kind], number)
                head += self.write_read(number)
                lines.append(head + indent(self.write_result(number), " " * 4))
            lines.append(self.fill("stage{n} = " + _DECLARATIONS[kind], number))
            lines += self.write_agents(number)
        return "\n".join(lines)

    def fill(self, template: str, number: int) -> str:
        stage = self.design.stages[number]
        return template.format(
            n=number,
            kind=stage.kind,
            size=stage.size_s,
            grace=stage.graces_s[self.deployment],
            ttl=stage.ttl_s,
            within=stage.within_s,
            late=', late="late"' * self.design.has("late_topic"),
            left=self.write_source(number),
            right=self.design.get_right_topic(number),
            output=get_results_topic(self.design, number),
        )

    def write_source(self, number: int) -> str:
        if self.design.stages[number].link == "group_by":
            return f'app.group_by(link{number}, "group", name="group")'
        return f"link{number}" if number else "input"

    def write_read(self, number: int) -> str:
        stages = self.design.stages
        if not self.design.has("reads_back") or stages[number].link != "direct":
            return ""
        if stages[number - 1].kind in WINDOWS:  # The callback's own window has closed there.
            return f"    (key, (0, 1)) in stage{number - 1}.table\n"
        return f"    key in stage{number - 1}\n" * (stages[number - 1].kind in _RESULTS)

    def write_update(self, number: int) -> str:
        kind = self.design.stages[number].kind
        update = self.fill(_WRITES[kind], number)
        return f"{update}\n{self.write_result(number)}" if kind == "sliding" else update

    def write_result(self, number: int) -> str:
        stage, *later = self.design.stages[number:]
        total = ", total=total" * (stage.kind == "sliding")
        send = f"await results{number}.send(key=key, value=dict(at_ms=at_ms, weight=weight{total}))"
        if not later:
            return send
        if later[0].link == "direct":
            return f"{send}\n{self.write_update(number + 1)}"
        return f"{send}\nawait link{number + 1}.send(key=key, value=pack(key, weight))"

    def write_agents(self, number: int) -> list[str]:
        stage = self.design.stages[number]
        if stage.kind in JOINS:
            head = _AGENT.format(topic=f"stage{number}", name=f"pairs{number}", stream="stream")
            return [head + indent(self.write_result(number), " " * 12)]
        topics = {} if stage.link == "direct" else {f"feed{number}": self.write_source(number)}
        topics |= {f"diamond{number}": "input"} if stage.is_diamond else {}
        return [self.write_agent(number, name, topic) for name, topic in topics.items()]

    def write_agent(self, number: int, name: str, topic: str) -> str:
        if self.design.stages[number].kind in AGGREGATES:
            return _BATCH_AGENT.format(topic=topic, name=name, n=number)
        stream = "stream"
        if topic.startswith("app.group_by"):
            topic, stream = f"link{number}", 'stream.group_by("group", name="group")'
        head = _AGENT.format(topic=topic, name=name, stream=stream)
        return head + indent(self.write_update(number), " " * 12)
