"""Scenarios in which the default order must hold, and its waits must end."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

ACCOUNTS = ("ann", "bob", "cyd", "eve")
PATIENCE_S = 90
STEPS = 24
TOPICS = ("plans", "usage", "rated", "out")


def _create_app(**settings: Any) -> tuple[Any, ...]:
    app = onceflow.App(APP_ID, topic_partitions=2, **settings)
    return app, *[app.topic(name, key_type=str, value_serializer="json") for name in TOPICS]


def _start(simulation: Simulation, make_app: Callable[[], Any]) -> list[SimulatedWorker]:
    workers = [simulation.add_worker(make_app) for _ in range(2)]
    for worker in workers:
        worker.start()
    return workers


def _create_topics(simulation: Simulation) -> None:
    for topic in TOPICS:
        simulation.kafka.create_topic(topic, 2)


def _read_outputs(simulation: Simulation) -> list[tuple[Any, ...]]:
    return [tuple(json.loads(each.value)) for each in simulation.kafka.records("out")]


def _wait_for_outputs(simulation: Simulation, count: int) -> None:
    simulation.wait_until(lambda: len(simulation.kafka.records("out")) >= count, PATIENCE_S)


def _expect(simulation: Simulation, found: Sequence[Any], expected: Sequence[Any]) -> None:
    for problem in compare("send", found, expected):
        simulation.report_problem(*problem)


def _make_chain_app(settings: dict[str, Any], unavailable: set[int]) -> Any:
    """Return an app that gives each number with the previous one of its account."""
    app, _, usage, rated, out = _create_app(commit_records=3, run_records=2, **settings)
    latest = app.Table("latest", default=lambda: -1)

    @app.agent(usage, on_error="wait")
    async def forward(stream):
        async for number in stream:
            if number in unavailable:
                raise ConnectionError(number)
            await rated.send(key=f"record {number}", value=number)

    @app.agent(rated)
    async def link(stream):
        async for account, number in stream.group_by(_get_account, name="account").items():
            await out.send(value=[number, latest[account]])
            latest[account] = number

    return app


def _get_account(number: int) -> str:
    return ACCOUNTS[number // 2 % len(ACCOUNTS)]


def _write_numbers(simulation: Simulation, numbers: range) -> None:
    for number in numbers:
        simulation.kafka.append("usage", None, b"%d" % number, partition=number % 2)
        simulation.sleep(0.002)


def _list_links(numbers: range) -> list[tuple[int, int]]:
    return [
        (n, max((e for e in range(n) if _get_account(e) == _get_account(n)), default=-1))
        for n in numbers
    ]


def order_behind_a_blocked_source(simulation: Simulation) -> None:
    """One source partition retries for half a minute, and a worker is killed meanwhile."""
    _create_topics(simulation)
    _write_numbers(simulation, range(STEPS))
    unavailable = {7}
    first, _ = _start(simulation, lambda: _make_chain_app({}, unavailable))
    _wait_for_outputs(simulation, 6)
    first.kill()
    first.start()
    simulation.sleep(30)
    unavailable.clear()
    _wait_for_outputs(simulation, STEPS)
    _expect(simulation, _read_outputs(simulation), _list_links(range(STEPS)))


def order_changes_with_records_in_flight(simulation: Simulation) -> None:
    """Workers change to the default order one by one, back to arrival order, and once more.

    Each change meets unread records, with or without sort keys. A blocked source leaves the sorts
    partly released. Each record must count once, and later ones must be in order again.
    """
    _create_topics(simulation)
    settings = {"order": "arrival"}
    unavailable: set[int] = set()
    workers = _start(simulation, lambda: _make_chain_app(settings, unavailable))
    for turn, order in enumerate(("auto", "arrival", "auto")):
        unavailable.add(turn * STEPS + 15)
        _write_numbers(simulation, range(turn * STEPS, (turn + 1) * STEPS))
        settings["order"] = order
        for count, worker in zip((2, 8), workers, strict=True):
            _wait_for_outputs(simulation, turn * STEPS + count)
            worker.kill()
            worker.start()
        unavailable.clear()
        _wait_for_outputs(simulation, (turn + 1) * STEPS)
    _write_numbers(simulation, range(3 * STEPS, 4 * STEPS))
    _wait_for_outputs(simulation, 4 * STEPS)
    found = _read_outputs(simulation)
    _expect(simulation, [each[:1] for each in found], [(n,) for n in range(4 * STEPS)])
    settled = range(3 * STEPS + 2 * len(ACCOUNTS), 4 * STEPS)
    _expect(simulation, [each for each in found if each[0] in settled], _list_links(settled))


def _make_live_app(unavailable: set[int]) -> Any:
    """Return an app like `_make_chain_app`, whose only intermediate topic is a repartition."""
    app, _, usage, _, out = _create_app()
    latest = app.Table("latest", default=lambda: -1)

    def get_account(number: int) -> str:
        if number in unavailable:
            raise ConnectionError(number)
        return _get_account(number)

    @app.agent(usage, on_error="wait")
    async def link(stream):
        async for account, number in stream.group_by(get_account, name="account").items():
            await out.send(value=[number, latest[account]])
            latest[account] = number

    return app


def live_order_in_own_sources(simulation: Simulation) -> None:
    """One worker owns all sources of live input, until it fails or a second one joins."""
    rng = simulation.scheduler.get_random("program")
    numbers = range(6 * STEPS)
    unavailable: set[int] = set()
    simulation.kafka.create_topic("usage", 5)
    simulation.kafka.create_topic("out", 2)
    first, second = [simulation.add_worker(lambda: _make_live_app(unavailable)) for _ in range(2)]
    first.start()
    fault = rng.choice(("restart", "join", "freeze"))
    fault_at = rng.choice(numbers[3 * STEPS :])
    for number in numbers:
        if number % STEPS == 0:
            _wait_for_outputs(simulation, min(number, fault_at // STEPS * STEPS))
            unavailable.add(number + rng.randrange(STEPS // 2))
        simulation.kafka.append("usage", None, b"%d" % number, partition=rng.randrange(5))
        simulation.sleep(rng.choice((0.002, 0.01, 0.05)))
        if number % STEPS == STEPS - 1:
            unavailable.clear()
        if number == fault_at and fault == "restart":
            first.kill()
            first.start()
        elif number == fault_at:
            second.start()
            if fault == "freeze":
                first.pause()
    if fault == "freeze":
        simulation.sleep(rng.choice((1, 60)))
        first.resume()
    _wait_for_outputs(simulation, len(numbers))
    _expect(simulation, _read_outputs(simulation), _list_links(numbers))


def _make_quota_app(table_options: dict[str, Any]) -> Any:
    app, changes, usage, rated, out = _create_app()
    plans = app.Table("plans", **table_options).follow(changes)
    quota = app.Table("quota", default=int)

    @app.agent(usage)
    async def rate(stream):
        async for account, step in stream.items():
            price = plans[account].value() if table_options else plans[account]
            await rated.send(key=account, value=[step, price])

    @app.agent(changes)
    async def refill(stream):
        async for event in stream.events():
            quota[event.key] = 1000

    @app.agent(rated)
    async def draw(stream):
        async for account, (step, price) in stream.items():
            quota[account] -= price
            await out.send(value=[step, quota[account]])

    return app


def followed_topic_with_a_second_reader(simulation: Simulation) -> None:
    """A stream and its table's topic take turns across two workers, from a backlog and live."""
    rng = simulation.scheduler.get_random("program")
    options = rng.choice(({}, {"history": 86_400}))
    prices: dict[str, int] = {}
    quota: dict[str, int] = {}
    expected: list[tuple[int, int]] = []

    def write(steps: range) -> None:
        for step in steps:
            account = rng.choice(ACCOUNTS)
            is_change = account not in prices or rng.random() < 0.3
            if is_change:
                prices[account] = step
                quota[account] = 1000
            else:
                quota[account] -= prices[account]
                expected.append((step, quota[account]))
            topic = "plans" if is_change else "usage"
            at_ms = round(time.time() * 1000)
            simulation.kafka.append(topic, account.encode(), b"%d" % step, timestamp_ms=at_ms)
            simulation.sleep(0.03)

    _create_topics(simulation)
    write(range(STEPS))
    first, _ = _start(simulation, lambda: _make_quota_app(options))
    _wait_for_outputs(simulation, len(expected) // 2)
    first.kill()
    first.start()
    _wait_for_outputs(simulation, len(expected))
    write(range(STEPS, 2 * STEPS))
    _wait_for_outputs(simulation, len(expected))
    _expect(simulation, _read_outputs(simulation), expected)


ORDER_SCENARIOS = {
    each.__name__: each
    for each in (
        order_behind_a_blocked_source,
        order_changes_with_records_in_flight,
        live_order_in_own_sources,
        followed_topic_with_a_second_reader,
    )
}
