"""Operations on an application that closes its sessions, for `test_closed_sessions`."""

from __future__ import annotations

import asyncio
import json
import operator

from onceflow.operate.rescale.planning import InputProducerRunState, RescaleRequest
from onceflow.operate.upgrade.cutover import roll_back
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.rebuilds import Upgrade
from simulation.rescale_command import run_rescale

KEYS, ROUNDS = "abcdefgh", 9


def triples(app, *, asks=False, size=3, pause_s=0):
    results = app.topic("results", key_type=str, value_serializer="json")

    async def echo(stream):
        async for value in stream:
            yield value

    echoing = asks and app.agent(app.topic("requests", value_serializer="json"), name="echo")(echo)

    async def close(key, numbers):
        if pause_s:
            await asyncio.sleep(pause_s)
        if echoing:
            numbers = await echoing.ask(numbers, delivery="at_least_once")
        await results.send(key=key[0], value=numbers)

    table = app.Table("triples", default=list, on_window_close=close)
    table = table.session(600, merge=operator.add)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"), name="collect")
    async def collect(stream):
        async for key, number in stream.items():
            table[key] += [number]
            if len(table[key].value()) == size:
                table[key].close()
                if pause_s:
                    await asyncio.sleep(pause_s)


def _send(upgrade, begin, end):
    upgrade.send(*[(key, number) for number in range(begin, end) for key in KEYS])
    upgrade.simulation.sleep(3)


def carried(upgrade, **settings):
    upgrade.start(1, triples)
    _send(upgrade, 0, 2)
    upgrade.start(2, triples, {"after": "shop", **settings})
    _send(upgrade, 2, 4)
    switched = [upgrade.switch()]
    _send(upgrade, 4, 7)
    switched.append(upgrade.switch(command=roll_back))
    assert switched == ["switched"] * 2, switched
    _send(upgrade, 7, ROUNDS)


def rebuilt(upgrade):
    carried(upgrade, rebuild=["triples"])


def _send_timed(upgrade, numbers):
    upgrade.send(*[("a", number, number) for number in numbers])
    upgrade.simulation.sleep(3)


def _rebuild(upgrade, old, new, count):
    upgrade.start(1, triples, size=old)
    _send_timed(upgrade, range(count))
    upgrade.start(2, triples, {"after": "shop", "rebuild": ["triples"]}, size=new)
    upgrade.simulation.sleep(5)


def _check_refused(outcome):
    assert "close() has left other sessions open" in outcome, outcome


def other_condition(upgrade):
    _rebuild(upgrade, 3, 2, 4)
    _check_refused(upgrade.switch())
    _send_timed(upgrade, [4, 5])
    assert upgrade.switch() == "switched"  # Neither version has an open session.
    _send_timed(upgrade, [6, 7])
    _check_refused(upgrade.switch(command=roll_back))


def close_added(upgrade):
    _rebuild(upgrade, None, 3, 4)
    _check_refused(upgrade.switch())


def close_removed(upgrade):
    _rebuild(upgrade, 3, None, 4)
    _check_refused(upgrade.switch())


def rescaled(upgrade):
    simulation = upgrade.simulation
    upgrade.start(1, triples)
    _send(upgrade, 0, 4)
    (worker := upgrade.workers[1]).restart_s = None
    worker.stop()
    simulation.wait_until(lambda: worker.process is None, 60)
    simulation.sleep(1)
    stopped, same = InputProducerRunState.STOPPED, {"triples": "same"}
    request = RescaleRequest("payments", 3, producers=stopped, record_keys=same)
    run_rescale(simulation, upgrade.makers[1], request, SimulatedDatabase(simulation.scheduler))
    worker.start()
    simulation.sleep(10)
    _send(upgrade, 4, ROUNDS)


def interrupted(upgrade):
    """Stop workers, and so move their partition, between a record and the end of its callback."""
    simulation = upgrade.simulation
    upgrade.start(1, triples, pause_s=1)
    workers = [upgrade.workers[1], simulation.add_worker(upgrade.makers[1])]
    upgrade.send(*[(key, number) for number in range(ROUNDS) for key in KEYS])
    for turn in range(4):
        old, new = workers[turn % 2], workers[1 - turn % 2]
        new.start()
        simulation.sleep(4.5 + turn * 0.7)
        old.restart_s = None
        old.stop()
        simulation.wait_until(lambda old=old: old.process is None, 60)
    simulation.sleep(90)


def asking(upgrade):
    upgrade.kafka.create_topic("requests", 1)
    upgrade.start(1, triples, asks=True)
    _send(upgrade, 0, ROUNDS)
    upgrade.simulation.sleep(30)


def play(name: str) -> list:
    """Run a scenario, and return the results of each key and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        simulation.run(lambda: globals()[name](Upgrade(simulation)))
    results = {}
    for each in simulation.kafka.records("results"):
        results.setdefault(each.key.decode(), []).append(json.loads(each.value))
    return [results, [*map(str, simulation.problems)]]
