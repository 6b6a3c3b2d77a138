"""Cuts over to a version with another event time. Each record must be in exactly one result."""

from __future__ import annotations

import json
import operator
from functools import partial

import onceflow
from onceflow.engine.upgrade import role_watcher
from onceflow.kafka.backpressure import PollLimits
from simulation import unsafe_deployments
from simulation.advice.shop import topic

CUTOVER = "upgrade cutover MODULE:APP --execute --wait 60"
SIZE_S = 4
CARDS = [f"card{n}" for n in range(6)]


def _windows(app, time, shape):
    totals = topic(app, "totals")

    async def close(key, cents):
        await totals.send(key=key[0], value={"sum": cents})

    sums = shape(app.Table("sums", default=int, on_window_close=close))

    @app.agent(_read(app, "payments", time), name="sums")
    async def book(stream):
        async for card, payment in stream.items():
            sums[card] += payment["cents"]


def _aggregate(app, time):
    sums = app.windowed_aggregate(
        "sums",
        onceflow.Windows(SIZE_S, grace=1),
        key="card",
        value="cents",
        aggregates=("sum",),
        output=onceflow.Output(app.topic("totals"), emit="final"),
    )

    @app.agent(_read(app, "payments", time), name="sums")
    async def book(stream):
        async for batch in stream.batches():
            sums.update(batch)


def _outer_join(app, time):
    totals, inputs = topic(app, "totals"), [_read(app, e, time) for e in ("payments", "deposits")]

    @app.agent(app.join(*inputs, within=(0, SIZE_S), grace=1, how="left", name="sums"), name="sums")
    async def book(stream):
        async for card, (payment, _) in stream.items():
            await totals.send(key=card, value={"sum": payment["cents"]})


def _read(app, name, time):
    return app.topic(name, key_type=str, value_serializer="json", time=time, idle_after=3)


PROGRAMS = {
    "tumbling": partial(_windows, shape=lambda e: e.tumbling(SIZE_S, grace=1)),
    "session": partial(_windows, shape=lambda e: e.session(0.5, merge=operator.add, grace=1)),
    "aggregate": _aggregate,
    "outer_join": _outer_join,
}


def cut_over(program, shift_s, is_refused, shop):
    """The old version's times are ``shift_s`` too early."""

    def pay():
        shop.simulation.scheduler.call_later(1, pay)
        if is_producing:
            amounts.append(cents := len(amounts) ** 2 + 1)
            now_s = shop.simulation.scheduler.wall_s
            for card in CARDS:
                value = {"card": card, "cents": cents, "at": now_s, "local": now_s - shift_s}
                shop.kafka.append("payments", card.encode(), json.dumps(value).encode())

    def sum_results():
        return [sum(e["sum"] for key, e in shop.read("totals") if card in key) for card in CARDS]

    amounts, is_producing = [], True
    shop._patch.setattr(PollLimits, "poll_idle_s", property(lambda _: 0.25, lambda *_: None))
    shop._patch.setattr(role_watcher, "_FAST_POLL_MS", 500)
    shop.deploy(partial(PROGRAMS[program], time="local"))
    shop.deploy(partial(PROGRAMS[program], time="at"), 2, upgrade_from="shop", rebuild=["sums"])
    pay()
    shop.start()
    shop.start(shop.add_machine(2))
    if is_refused:
        assert "Stop the producers" in shop.run(CUTOVER, 4)
        is_producing = False
        shop.sleep(SIZE_S + 8)
    shop.run(CUTOVER)
    is_producing = True
    shop.sleep(2)
    is_producing = False
    shop.sleep(SIZE_S + 8)
    assert sum_results() == [sum(amounts)] * len(CARDS), (sum_results(), sum(amounts))


SCENARIOS = {
    f"{program}-{shift_s}": partial(cut_over, program, shift_s, is_refused)
    for program, shift_s, is_refused in (
        ("tumbling", 7200, False),
        ("aggregate", SIZE_S // 2, True),
        ("session", 7, False),
        ("outer_join", 7, False),
    )
}
play = partial(unsafe_deployments.play, scenarios=SCENARIOS)
