"""Shuffles of partitions whose event times differ, for `test_shuffled_times`.

Each scenario runs twice: with its rescales, and with plain restarts in their place.
"""

from __future__ import annotations

import asyncio
import json
import operator
from contextlib import suppress

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import HistoryGone
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.rescale import planning
from onceflow.operate.rescale.execute import collect_rescale_facts, execute_rescale
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

_START_S = 1_700_000_400
_KEYS = [f"k{number}" for number in range(200)]


def _pick_keys(old):
    """Return a key of one of two partitions for each of three."""
    own = [each for each in _KEYS if partition_for(each.encode(), 2) == old]
    return [next(e for e in own if partition_for(e.encode(), 3) == new) for new in range(3)]


BEHIND, AHEAD = _pick_keys(0), _pick_keys(1)


class Run:
    def __init__(self, simulation, *, rescales):
        self.simulation, self.kafka, self.rescales = simulation, simulation.kafka, rescales
        self.count, self.options, self.declarations = 2, {"idle_after": 10**9}, ()
        for name, count in (("in", 2), ("out", 1), ("late", 1)):
            self.kafka.create_topic(name, count, {"retention.ms": "-1"})

    def make_app(self):
        app = onceflow.App("shop", topic_partitions=self.count)
        source = app.topic("in", key_type=str, value_serializer="json", **self.options)
        for declare in self.declarations:
            declare(app, source, app.topic("out", value_serializer="json"), app.topic("late"))
        return app

    def load_app(self):
        app = self.make_app()
        get_runtime(app).state_registry.declare_hidden_state()
        return app

    def start(self, *declarations):
        self.declarations = declarations or self.declarations
        self.worker = self.simulation.add_worker(self.make_app)
        self.worker.start()
        self.simulation.sleep(8)

    def stop(self):
        self.worker.shut_down()
        assert self.simulation.wait_until(lambda: not self.worker.process, 60)
        self.simulation.sleep(5)

    def send(self, keys, *times_s, wait_s=1.0):
        """Send a record per key and time. None stands for the current time."""
        for at_s in times_s:
            at_ms = None if at_s is None or "time" in self.options else (_START_S + at_s) * 1000
            for key in keys:
                value = json.dumps({"key": key, "at": _START_S + (at_s or 0)}).encode()
                self.kafka.append("in", key.encode(), value, timestamp_ms=at_ms)
            self.simulation.sleep(wait_s)

    def rescale(
        self, count, producers=planning.InputProducerRunState.STOPPED, interrupt_at="\0", **options
    ):
        def report(line):
            if interrupt_at in line:
                raise InterruptedError

        async def command():
            app = self.load_app()
            keys = {e.name: "same" for e in get_runtime(app).state_registry.list_state_sources()}
            request = planning.RescaleRequest("in", count, 0, producers, keys, **options)
            facts = await collect_rescale_facts(app, request, [], str, str)
            planning.check_rescale_allowed(plan := planning.plan_rescale("shop", request, facts))
            with suppress(InterruptedError):
                await asyncio.to_thread(execute_rescale, app, plan, facts, str, report)
                self.count = count if plan.stage == "done" else self.count

        if self.rescales:
            self.simulation.run_command(command)

    def finish(self):
        """Close all windows, and return the results and the late records of the keys under test."""
        others = {partition_for(each.encode(), self.count): each for each in _KEYS}.values()
        self.send(others, 90_000, wait_s=4)
        return [each for each in self.read() if not any(key in each for key in others)]

    def read(self):
        """Return the results and late records. The place of a late record depends on the count."""
        places = "onceflow-late-partition", "onceflow-late-offset"
        late = [
            f"late {each.value} {[header for header in each.headers if header[0] not in places]}"
            for each in self.kafka.records("late")
        ]
        return sorted([*late, *(f"{e.key} {e.value}" for e in self.kafka.records("out"))])


def _create_table(app, out, name, **options):
    async def close(key, value):
        await out.send(key=name, value=[key, value])

    return app.Table(name, default=int, on_window_close=close, **options)


def _windows(app, source, out, late):
    tables = [
        _create_table(app, out, "tumbling", late=late).tumbling(60, grace=5),
        _create_table(app, out, "hopping", late=late).hopping(120, 60, grace=5),
        _create_table(app, out, "session", late=late).session(10, grace=5, merge=operator.add),
        app.Table("sliding", default=int, late=late).sliding(60, merge=operator.add, grace=5),
    ]

    @app.agent(source)
    async def count(stream):
        async for value in stream:
            for each in tables:
                each[value["key"]] += 1


def _aggregates(app, source, out, late):
    kinds = {
        "hops": onceflow.Windows(size=120, step=60, grace=5, late=late),
        "bursts": onceflow.Sessions(10, grace=5, late=late),
    }
    output = onceflow.Output(out, emit="final")
    aggregates = [app.windowed_aggregate(*each, output=output) for each in kinds.items()]

    @app.agent(source)
    async def aggregate(stream):
        async for batch in stream.batches():
            for each in aggregates:
                each.update(batch)


def _lookups(app, source, out, late):
    versions = app.Table("versions", history=60).follow(source)

    @app.agent(app.join(source, source, within=(-30, 30), grace=5, late=late, name="pairs"))
    async def pair(stream):
        async for each in stream:
            await out.send(key="pair", value=each)

    @app.agent(source)
    async def deduplicate(stream):
        async for each in stream.deduplicate(within=30, grace=5, late=late, name="ids"):
            await out.send(key="unique", value=each)

    @app.agent(source, order="arrival")
    async def look_up(stream):
        async for key, value in stream.items():
            found = "gone"
            with suppress(HistoryGone):
                found = versions[key].delta(1)
            await out.send(key="version", value=[value, found])


def _timers(app, source, out, late):
    async def fire(key, _value):
        fired[key] += 1

    fired = _create_table(app, out, "fired", late=late).tumbling(60, grace=5)
    timers = app.Timers("timers", on_due=fire)

    @app.agent(source)
    async def set_timer(stream):
        async for key, value in stream.items():
            if key not in timers:
                timers.set(key, at=value["at"])


def _mix(run, *declarations, counts=(3,)):
    """Send records that are late only for the keys that are two hours ahead."""
    run.start(*declarations)
    run.send(BEHIND + AHEAD, 0, 100)
    run.send(AHEAD, 7100, 7210)
    for count in counts:
        run.stop()
        run.rescale(count, interrupt_at="moving the rows")
        run.rescale(count)
        run.start()
    run.send(BEHIND + AHEAD, 102, 7170, 7212)
    return run.finish()


def windows(run):
    return _mix(run, _windows, _aggregates)


def lookups(run):
    return _mix(run, _lookups)


def timers(run):
    run.start(_timers)
    run.send(BEHIND + AHEAD, 100)
    run.send(AHEAD[:1], 7210)
    run.stop()
    run.rescale(3)
    run.start()
    run.send(AHEAD, 102)
    return run.finish()


def two_shuffles_and_a_split(run):
    return _mix(run, _windows, counts=(3, 4, 8))


def reset(run):
    async def command():
        app, request = run.load_app(), ResetRequest()
        plan = plan_reset("shop", request, await collect_app_state(app, request, []))
        await asyncio.to_thread(execute_reset, app, plan, str)

    run.start(_windows)
    run.send(AHEAD[1:2], 0, 7210)
    run.stop()
    run.rescale(3)
    run.simulation.run_command(command)
    run.start()
    return run.finish()


def _expiring(app, source, out, _late):
    table = _create_table(app, out, "expiring").tumbling(60, expires=60)
    aggregate = app.windowed_aggregate("sums", onceflow.Windows(size=60, expires=60), output=out)

    @app.agent(source)
    async def count(stream):
        async for value in stream:
            table[value["key"]] += 1

    @app.agent(source)
    async def add(stream):
        async for batch in stream.batches():
            aggregate.update(batch)


def expiring_windows(run):
    run.start(_expiring)
    run.send(BEHIND, 0)
    run.send(AHEAD, 7210)
    run.stop()
    run.rescale(3)
    run.start()
    run.send(BEHIND, 1, 2)
    return run.finish()


def backlog_with_times_in_values(run):
    """The partition without a watermark has the oldest records, which were written last."""
    run.options["time"] = "at"
    run.start(_windows, _timers)
    run.send(AHEAD, 7000)
    run.stop()
    run.send(AHEAD, 7100, 7210)
    run.send(BEHIND, 0, 100)
    run.rescale(3)
    run.start()
    return run.finish()


def idle_input(run):
    """One partition has no watermark, and no record follows a long stop."""
    run.options = {}
    run.start(_windows)
    run.send(AHEAD, None)
    run.stop()
    run.simulation.sleep(600)
    run.rescale(3)
    run.start()
    run.simulation.sleep(15)
    return run.read()


def _sorted(app, source, out, _late):
    seen = app.Table("seen", default=list, partitions=1)

    @app.agent(app.group_by(source, lambda _: "all", name="all", partitions=1), order="time")
    async def collect(stream):
        async for value in stream:
            seen[value["key"]] += [value["at"] - _START_S]
            await out.send(key=value["key"], value=seen[value["key"]])


def sorted_topic(run):
    """The records of the partition that is ahead wait in the topic for the other one."""
    run.options = {"idle_after": 60}
    run.start(_sorted)
    run.send(BEHIND, 0, wait_s=0.3)
    run.send(AHEAD, 7210, wait_s=0.3)
    run.stop()
    assert not any("7210" in each for each in run.read())
    run.send(AHEAD, 7200)
    run.rescale(3)
    run.start()
    return run.finish()


def _wall_clock(app, source, out, _late):
    async def report(key, _value):
        await out.send(key=key, value="due")

    timers = app.Timers("timers", on_due=report, clock="wall")
    entries = app.Table("entries", ttl=10, ttl_clock="wall", on_expire=report)

    @app.agent(source)
    async def keep(stream):
        async for event in stream.events():
            entries[event.key] = 1
            timers.set(event.key, at=event.timestamp + 10)


def wall_clock(run):
    run.start(_wall_clock)
    run.send(AHEAD, None)
    run.stop()
    if run.rescales:
        run.rescale(3, planning.InputProducerRunState.RUNNING)
        run.start()
        run.stop()
    early = run.read()
    run.rescale(3)
    run.start()
    return early + run.read()


def play(name: str) -> list[list[str]]:
    """Return a scenario's results and problems, without and with its rescales."""

    def play_once(*, rescales):
        with temporary_run_directory() as directory:
            simulation = Simulation(0, directory)
            results = simulation.run(lambda: globals()[name](Run(simulation, rescales=rescales)))
            assert not simulation.problems, simulation.problems
            return results

    return [play_once(rescales=False), play_once(rescales=True)]
