"""Upgrades, rescales and restores of calendar windows, for `test_calendar_operations`.

The records' times are hours since 03:00 UTC on 15 November 2023, which is midnight in the east.
"""

from __future__ import annotations

import json
from importlib.resources import files
from io import BytesIO
from zoneinfo import ZoneInfo

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade
from simulation.savepoint_command import run_savepoint_command
from simulation.shuffled_times import Run

_MIDNIGHT_S = 1_700_017_200
_FIRST_S = _MIDNIGHT_S - 1_700_000_400


def _load_rules(city):
    data = files("tzdata").joinpath("zoneinfo", "America", city).read_bytes()
    return ZoneInfo.from_file(BytesIO(data), key="America/Asuncion")


EAST, WEST = _load_rules("Asuncion"), _load_rules("La_Paz")


def _declare(app, source, out, size="day", **options):
    """Count each record in a table and in an aggregate."""

    async def report(key, count):
        await out.send(key=f"{key[0]}@{key[1][0] * 1000:.0f}", value={"n": count})

    table = app.Table("counts", default=int, on_window_close=report)
    table = table.tumbling(size, grace=60, **options)
    windows = onceflow.Windows(size, grace=60, **options)
    totals = app.windowed_aggregate("totals", windows, output=onceflow.Output(out, emit="final"))

    @app.agent(source, name="count")
    async def count(stream):
        async for event in stream.events():
            table[event.key] += 1

    @app.agent(source, name="total")
    async def total(stream):
        async for batch in stream.batches():
            totals.update(batch)


def _read_results(simulation):
    """Return the (start hour, count) pairs of each key, if table and aggregate agree on them."""
    found = {}
    for each in simulation.kafka.records("out"):
        key, start_ms = each.key.decode().strip('"').split("@")
        hour = (int(start_ms) / 1000 - _MIDNIGHT_S) / 3600
        found.setdefault(key, []).append((hour, json.loads(each.value)["n"]))
    assert all(sorted(each)[::2] == sorted(each)[1::2] for each in found.values()), found
    return {key: sorted(each)[::2] for key, each in found.items()}


def _upgrade(simulation, old, new, *rounds, settings=None):
    """Try a cutover after each round of records but the last; return the refusals and results."""
    upgrade, refusals = Upgrade(simulation), 0
    simulation.kafka.create_topic("out", 1)

    def declare(app, **options):
        source = app.topic("payments", key_type=str, value_serializer="json", idle_after=10**9)
        _declare(app, source, app.topic("out", value_serializer="json"), **options)

    async def switch():
        await cut_over(get_runtime(upgrade.makers[2]()), CutoverOptions(), lambda _: None)

    upgrade.start(1, declare, **old)
    upgrade.start(2, declare, settings, **new)
    for number, hours in enumerate(rounds, 1):
        for hour in hours:
            upgrade.send(("a", 1, _FIRST_S + int(hour * 3600)))
        try:
            if number < len(rounds):
                simulation.run_command(switch)
        except OnceflowError as error:
            if "would overlap" not in str(error):
                raise
            refusals += 1
    return refusals, _read_results(simulation)["a"]


def carried_to_other_rules(simulation):
    rounds = [1, 23.5], [24.5, 48.5, 99]
    settings = {"upgrade_from": "shop"}
    return _upgrade(simulation, {"zone": EAST}, {"zone": WEST}, *rounds, settings=settings)


def rebuilt_with_the_same_days(simulation):
    return _upgrade(simulation, {"zone": WEST}, {"zone": WEST}, [2, 30], [31, 99])


def rebuilt_with_other_rules(simulation):
    return _upgrade(simulation, {"zone": EAST}, {"zone": WEST}, [2, 24.5], [31, 99])


def days_become_hours(simulation):
    return _upgrade(simulation, {"zone": EAST}, {"size": 3600}, [1, 2, 25, 27], [99])


def hours_become_days(simulation):
    return _upgrade(simulation, {"size": 3600}, {"zone": EAST}, [1, 3], [24.5], [30, 99])


def hours_get_an_offset(simulation):
    new = {"size": 7200, "offset": 3600}
    return _upgrade(simulation, {"size": 3600}, new, [0.5, 1.5], [2.5], [3.5, 99])


_KEYS = [f"k{number}" for number in range(12)]


def _start(run, zone):
    run.start(lambda app, source, out, _: _declare(app, source, out, zone=zone))


def _send(run, keys, *hours):
    run.send(keys, *[_FIRST_S + int(each * 3600) for each in hours])


def _finish(run):
    _send(run, _KEYS, 24.5, 48.5, 99)
    return sorted({*map(tuple, _read_results(run.simulation).values())})


def rescaled_with_other_rules(simulation):
    _start(run := Run(simulation, rescales=True), EAST)
    _send(run, _KEYS, 1)
    run.stop()
    run.rescale(3)
    _start(run, WEST)
    return _finish(run)


def _let_partitions_disagree(simulation):
    run = Run(simulation, rescales=True)
    for number, zone in enumerate((EAST, WEST)):
        _start(run, zone)
        _send(run, [each for each in _KEYS if partition_for(each.encode(), 2) == number], 2)
        run.stop()
    return run


def mixed_bounds_are_accepted(simulation):
    """Return whether no record is lost, and whether the second results are reported."""
    run = _let_partitions_disagree(simulation)
    run.rescale(3, accept=frozenset({"unmatched_windows"}))
    _start(run, WEST)
    _send(run, _KEYS, 3)
    totals = {sum(count for _, count in each) for each in _finish(run)}
    return totals == {4}, simulation.scheduler.paths["log.window_bounds_conflict"] > 0


def rescaled_while_partitions_disagree(simulation):
    """Return the keys' counts and the conflicts, if the rescale waits as its refusal advises."""
    run = _let_partitions_disagree(simulation)
    with pytest.raises(DataAtRisk, match=r"(?s)of counts have different bounds.*of totals have"):
        run.rescale(3)
    _start(run, WEST)
    _send(run, _KEYS, 3, 50)
    run.stop()
    run.rescale(3)
    _start(run, WEST)
    _send(run, _KEYS, 51, 99)
    counts = {tuple(count for _, count in each) for each in _read_results(simulation).values()}
    return counts, simulation.scheduler.paths["log.window_bounds_conflict"]


def restored_with_other_rules(simulation):
    _start(run := Run(simulation, rescales=False), EAST)
    _send(run, _KEYS, 1)
    location = simulation.directory / "savepoint"
    assert run_savepoint_command(simulation, run.make_app, list, "create", location)[0] == 0
    run.stop()
    done = run_savepoint_command(simulation, run.make_app, list, "restore", location, "--execute")
    assert done[0] == 0, done
    _start(run, WEST)
    return _finish(run)


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](simulation))
        return " ".join([str(result), *map(str, simulation.problems)])
