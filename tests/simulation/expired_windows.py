"""Operations on windows with ``expires=`` that have closed, for `test_expired_windows`.

The record at 75 s closes the first minute, although the newest stored window begins at 60 s. So
only the stored close time keeps that minute closed for the record at 2 s.
"""

from __future__ import annotations

import json

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade
from simulation.savepoint_command import run_savepoint_command
from simulation.shuffled_times import AHEAD, BEHIND, Run


def _declare(app, source, out, late):
    async def report(key, count):
        await out.send(key=key[0], value=[key[1][0] % 600, count])

    table = app.Table("counts", default=int, on_window_close=report, late=late)
    counts = table.tumbling(60, expires=10)
    seen = app.SetTable("seen", late=late).tumbling(60, expires=10)
    sums = app.windowed_aggregate("sums", onceflow.Windows(60, expires=10, late=late))

    @app.agent(source, name="count")
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1
            seen[event.key].add(event.timestamp)

    @app.agent(source, name="add")
    async def add(stream):
        async for batch in stream.batches():
            sums.update(batch)


def _summarize(simulation, keys):
    """Return the results of the first minute, and the tables for which a record was late."""
    results = [
        (e.key.decode().strip('"'), json.loads(e.value)) for e in simulation.kafka.records("out")
    ]
    late = [(e.key.decode(), dict(e.headers)) for e in simulation.kafka.records("late")]
    return sorted(
        {
            (
                *[count for own, (start, count) in results if (own, start) == (key, 0)],
                *sorted(of["onceflow-late-table"].decode() for own, of in late if own == key),
            )
            for key in keys
        },
        key=str,
    )


def _operate(simulation, operation):
    """Only the keys that are ahead have a closed window when the operation begins."""
    run = Run(simulation, rescales=True)
    run.start(_declare)
    run.send(BEHIND + AHEAD, 1)
    run.send(AHEAD, 75)
    operation(run)
    run.send(BEHIND + AHEAD, 2, 200)
    return _summarize(simulation, AHEAD), _summarize(simulation, BEHIND)


def _rescale(run, *counts):
    run.stop()
    for count in counts:
        run.rescale(count)
    run.start()


def takeover(simulation):
    def replace_worker(run):
        run.worker.kill()
        run.start()
        simulation.sleep(30)

    return _operate(simulation, replace_worker)


def split(simulation):
    return _operate(simulation, lambda run: _rescale(run, 4))


def shuffle(simulation):
    return _operate(simulation, lambda run: _rescale(run, 3))


def shuffle_and_split(simulation):
    return _operate(simulation, lambda run: _rescale(run, 3, 6))


def restore(simulation):
    def go_back(run):
        location = simulation.directory / "savepoint"
        assert run_savepoint_command(simulation, run.make_app, list, "create", location)[0] == 0
        run.stop()
        arguments = "restore", location, "--execute"
        assert run_savepoint_command(simulation, run.make_app, list, *arguments)[0] == 0
        run.start()

    return _operate(simulation, go_back)


def cutover(simulation):
    upgrade = Upgrade(simulation)
    for name in ("out", "late"):
        simulation.kafka.create_topic(name, 1)

    def declare(app):
        source = app.topic("payments", key_type=str, value_serializer="json")
        _declare(app, source, app.topic("out", value_serializer="json"), app.topic("late"))

    async def switch():
        await cut_over(get_runtime(upgrade.makers[2]()), CutoverOptions(), lambda _: None)

    upgrade.start(1, declare)
    upgrade.start(2, declare, {"upgrade_from": "shop"})
    for at_s in (1, 75, None, 2, 200):
        if at_s is None:
            simulation.run_command(switch)
        else:
            upgrade.send(("a", 1, at_s))
    return (_summarize(simulation, ["a"]),)


def play(name: str):
    """Return what happens to the keys with a closed window, and to the others."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        results = simulation.run(lambda: globals()[name](simulation))
        assert not simulation.problems, simulation.problems
        return results
