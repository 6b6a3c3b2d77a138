"""Restarts an application with other declarations, for `test_redeployments`."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from decimal import Decimal
from functools import partial

import attrs
import faust
import msgspec
import pydantic

import onceflow
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade

LIBRARIES = {
    "dataclass": (object, dataclasses.dataclass),
    "attrs": (object, attrs.define),
    "pydantic": (pydantic.BaseModel, None),
    "msgspec": (msgspec.Struct, None),
    "faust": (faust.Record, None),
}


def define(library="dataclass", **defaults):
    base, decorate = LIBRARIES[library]
    annotations = {name: type(each) for name, each in defaults.items()}
    cls = type(base)(
        "Account", (base,), {"__annotations__": annotations, "__module__": __name__, **defaults}
    )
    return decorate(cls) if decorate else cls


def _process(app, table, process, **options):
    payments = app.topic("payments", key_type=str, value_serializer="json")

    @app.agent(payments, uses=[table, "out"], **options)
    async def book(stream):
        async for key, cents in stream.items():
            await app.send("out", value=[process(key, cents)])


def accounts(app, name="t", *, is_nested=False, is_replaced=False, agent=(), **fields):
    cls = define(**fields or {"cents": 0})
    table = app.Table(name, default=cls, value_type=list[cls] if is_nested else cls)

    def add(key, cents):
        account = table.get(key, [cls()])[0] if is_nested else table[key]
        if "points" in fields:
            account.points += cents
        account = dataclasses.replace(account) if is_replaced else account
        table[key] = [account] if is_nested else account
        table[key] = table[key]
        return int(account.points) if "points" in fields else None

    _process(app, table, add, **dict(agent))


def overwritten_accounts(app, *, is_batched=False, **agent):
    cls = define(cents=0)
    table = app.Table("t", value_type=cls)
    if not is_batched:
        _process(app, table, lambda key, cents: table.update({key: cls(cents)}), **agent)
        return

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
    async def book(stream):
        async for batch in stream.batches():
            table.update({key.decode(): cls() for key in batch.keys})


def windows(app, size=60, grace=5):
    table = app.Table("t", default=int).tumbling(size, grace=grace)
    _process(app, table, table.__setitem__)


def timers(app, name="t"):
    table = app.Timers(name, on_due=lambda *_: None)
    _process(app, table, lambda key, _: table.set(key, 4 * 10**9))


def aggregate(app, value="net"):
    sums = onceflow.WindowedAggregate(app, "t", 60, value=value, aggregates=("sum",))

    @app.agent(app.topic("deposits"))
    async def add(stream):
        async for batch in stream.batches():
            sums.update(batch)


def with_timers(app):
    accounts(app)
    due = app.Timers("due", on_due=lambda *_: None)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
    async def remind(stream):
        async for event in stream.events():
            due.set(event.key, 4 * 10**9)


def _roll_back(*, is_replaced=False, points=Decimal(0), **options):
    new = partial(accounts, points=points, cents=0, **options)
    return new, partial(accounts, cents=0, is_replaced=is_replaced, **options), new


def _overwrite(**options):
    new = _roll_back(agent={} if "is_batched" in options else options)[0]
    return new, partial(overwritten_accounts, **options), new


RESET = "reset"
DEPLOYMENTS = {
    "renamed table": (accounts, partial(accounts, name="u")),
    "renamed timers": (timers, partial(timers, name="u")),
    "renamed field": (accounts, partial(accounts, amount=0)),
    "renamed nested field": (
        partial(accounts, is_nested=True),
        partial(accounts, is_nested=True, amount=0),
    ),
    "retyped field": (accounts, partial(accounts, cents="")),
    "added field": (accounts, partial(accounts, cents=Decimal(0), points=0)),
    "window size": (windows, partial(windows, size=30)),
    "window size after a reset": (windows, RESET, partial(windows, size=30)),
    "grace period": (windows, partial(windows, grace=50)),
    "aggregated field": (aggregate, partial(aggregate, value="gross")),
    **{f"rollback, {each}": _roll_back(library=each) for each in LIBRARIES},
    "rollback, faust integer": _roll_back(library="faust", points=0),
    "rollback, nested": _roll_back(is_nested=True),
    "rollback, timers": (accounts, with_timers, with_timers, accounts),
    "removed timers": (with_timers, accounts),
    "rollback, replaced": _roll_back(is_replaced=True),
    "rollback, replaced in key order": _roll_back(
        is_replaced=True, agent={"concurrency": 4, "in_order": "key"}
    ),
    "rollback, overwritten": _overwrite(),
    "rollback, overwritten in a batch": _overwrite(is_batched=True),
    "rollback, overwritten in key order": _overwrite(concurrency=4, in_order="key"),
}


async def _reset(make_app):
    app, request = make_app(), ResetRequest()
    plan = plan_reset("shop", request, await collect_app_state(app, request, []))
    await asyncio.to_thread(execute_reset, app, plan, str)


def _deploy(simulation, steps):
    upgrade, codes = Upgrade(simulation), set()
    simulation.is_expected_exit = lambda ended: not codes.add(ended.code)
    for declare in steps:
        if declare is RESET:
            simulation.run_command(partial(_reset, upgrade.makers[1]))
            continue
        upgrade.start(1, declare, {})
        upgrade.send(("ann", 1))
        upgrade.send(("ann", {"net": 1, "gross": 2}), topic="deposits")
        worker = upgrade.workers[1]
        worker.restart_s = None
        worker.shut_down()
        simulation.sleep(35)
    sent = upgrade.kafka.records("out") if "out" in upgrade.kafka.topics() else []
    found = [each.value for each in DiagnosticKind if simulation.scheduler.paths[f"log.{each}"]]
    return found, sorted(codes - {0}), [json.loads(each.value)[0] for each in sent]


def play(name: str) -> tuple:
    """Return the diagnostics, the exit codes of failures, and the output of the deployments."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(partial(_deploy, simulation, DEPLOYMENTS[name]))
