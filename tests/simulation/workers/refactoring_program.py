"""Generates the programs of `refactoring`: one dataflow, in several spellings."""

from __future__ import annotations

import re
from dataclasses import dataclass
from random import Random

WINDOW_S, GRACE_S, TIMER_S = 10, 2, 7

# `$name` stands for a table and `@name(` for a send. A spelling replaces both.
SPELLINGS = {
    "variables": (r"\1", r"\1.send("),
    "attributes": (r"self.\1", r"self.\1.send("),
    "names": (r'self.windows["\1"]', r'self.app.send("\1", '),
}
UNHINTED_SPELLINGS = {
    "context": (r'contexts["\1"].get()', r'contexts["\1"].get().send('),
    "event": (r"faust.current_event().app.own_\1", r'faust.current_event().app.send("\1", '),
    "startup": (r"app.made_\1", r"app.made_\1.send("),
}

_READ_TOTALS = 'await @out(value=["total", sale["key"], sale["second"], $totals[sale["key"]]])'
"""Other programs lack even the text: an agent that names the totals closes windows before it."""

SOURCE = """\
import asyncio, contextvars, faust, onceflow

app = onceflow.App("shop", topic_partitions={design.partitions}, retries_max=1000)
a, b, other, rated, closed, out, archive = (
    app.topic(name, key_type=str, value_serializer="json")
    for name in ("a", "b", "other", "rated", "closed", "out", "archive")
)

class Shop:
    async def direct(self, stream):
        async for sale in stream:
            if sale["counts"]:
                $sales[sale["shop"]] += 1
            {read_totals}

    async def group_by(self, stream):
        await self.direct(stream.group_by(lambda sale: sale["shop"], name="shop"))

    async def send(self, stream):
        async for sale in stream:
            if sale["counts"]:
                await @rated(key=sale["shop"], value=sale)

    async def emit(self, key, sold):
        await @out(value=["sales", key[0], round(key[1][0]) - start_s, sold])

    async def total(self, key, sold):
        $totals[key[0]] += sold
        await self.emit(key, sold)

    async def chain(self, key, sold):
        await @closed(key=key[0], value=sold)
        await self.emit(key, sold)

    async def add_closed(self, stream):
        async for shop, sold in stream.items():
            $chained[shop] += sold

    async def emit_chained(self, key, sold):
        await @out(value=["chain", key[0], round(key[1][0]) - start_s, sold])

    async def watch(self, stream):
        async for key, sale in stream.items():
            timer, now_s = $timers.get(key), start_s + sale["second"]
            if sale["second"] % 3 == 0 and timer is not None and timer.at > now_s:
                $timers.cancel(key)
            elif sale["second"] % 2 == 0 and timer is None:
                $timers.set(key, now_s + {timer_s})

    async def remind(self, key, _):
        await @out(value=["timer", key, round(faust.current_event().timestamp) - start_s, 1])

    async def unrelated(self, stream):
        async for key, value in stream.items():
            async with app.made_pool:
                await asyncio.sleep(0.02)
            await self.app.send("archive", key=key, headers=faust.current_event().headers)

def windows(name, callback, grace):
    table = app.Table(name, default=int, on_window_close=callback, late="late")
    return table.tumbling({window_s}, grace=grace)

shop = Shop()
sales = windows("sales", shop.{design.callback}, {grace_s})
if design.callback == "total":
    totals = app.Table("totals", default=int)
for topic, route in design.routes.items():
    app.agent(globals()[topic], name=topic)(getattr(shop, route))
if "send" in design.routes.values():
    app.agent(rated, name="rated")(shop.group_by if design.regroups_rated else shop.direct)
if design.callback == "chain":
    chained = windows("chained", shop.emit_chained, 0)
    app.agent(closed, name="closed")(shop.add_closed)
if design.has_timers:
    timers = app.Timers("timers", on_due=shop.remind)
    app.agent(a, name="watch")(shop.watch)
if has_unrelated:
    app.agent(other, name="unrelated")(shop.unrelated)
vars(shop).update(globals())
shop.windows = {{e: globals().get(e) for e in ("sales", "totals", "chained", "timers")}}

parts = shop.windows | dict(rated=rated, closed=closed, out=out, pool=asyncio.Semaphore())
contexts = {{name: contextvars.ContextVar(name, default=each) for name, each in parts.items()}}
for name, each in parts.items():
    setattr(app, f"own_{{name}}", each)
    exec(f"async def set_up(*_, **__): app.made_{{name}} = parts['{{name}}']")
    app.on_partitions_assigned.connect(set_up)
"""


@dataclass(frozen=True)
class Design:
    """A program.

    Attributes:
        routes: How the records of each input topic get to the windows.
        callback: What the windows' callback does besides emitting.
        has_rare_branch: Whether the records of topic b count only from the second stage on.
        regroups_rated: Whether the records that were sent on also pass a ``group_by``.
    """

    spelling: str
    partitions: int
    routes: dict[str, str]
    callback: str
    has_timers: bool
    has_rare_branch: bool
    regroups_rated: bool

    @property
    def reads_totals(self) -> bool:
        """Whether records see what callbacks wrote. Only one direct input defines that order."""
        return self.callback == "total" and self.routes == {"a": "direct"}

    def may_stop(self, *, has_hints: bool) -> bool:
        """Return whether one input can close windows before the edge of another is known."""
        return len(self.routes) > 1 and not has_hints

    def make_app(self, start_s: int, *, has_unrelated: bool):
        times = {"window_s": WINDOW_S, "grace_s": GRACE_S, "timer_s": TIMER_S}
        source = SOURCE.format(design=self, read_totals=_READ_TOTALS * self.reads_totals, **times)
        table, send = (SPELLINGS | UNHINTED_SPELLINGS)[self.spelling]
        source = re.sub(r"@(\w+)\(", send, re.sub(r"\$(\w+)", table, source))
        scope = {
            "__name__": "shop",
            "design": self,
            "start_s": start_s,
            "has_unrelated": has_unrelated,
        }
        exec(source, scope)
        return scope["app"]


def draw_design(rng: Random, seed: int) -> Design:
    """Draw a program. Odd seeds get a spelling that gives no hints."""
    routes = {e: rng.choice(("direct", "group_by", "send")) for e in "ab"[: rng.randint(1, 2)]}
    # An empty intermediate topic would hold the windows back, like any empty input.
    may_be_rare = "b" in routes and (routes["b"] != "send" or routes["a"] == "send")
    return Design(
        spelling=rng.choice([*(UNHINTED_SPELLINGS if seed % 2 else SPELLINGS)]),
        partitions=rng.choice((2, 2, 3)),
        routes=routes,
        callback=rng.choice(("emit", "total", "chain")),
        has_timers=rng.random() < 0.4,
        has_rare_branch=may_be_rare and rng.random() < 0.4,
        regroups_rated=rng.random() < 0.3,
    )
