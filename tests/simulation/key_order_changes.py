"""Deployments that add or remove a pending topic, for `test_key_order_changes`."""

from __future__ import annotations

import asyncio
from functools import partial

import onceflow
from onceflow.operate.agent_pause import PauseAction, fetch_deployed_agents, pause_or_resume_agent
from onceflow.operate.target_app import build_app_target, prepare_runtime
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

KEYS = 8


class Desk:
    def __init__(self, simulation):
        self.simulation, self.kafka, self.exits, self.rounds = simulation, simulation.kafka, [], 0
        simulation.is_expected_exit = lambda ended: not self.exits.append(ended)
        self.kafka.create_topic("tickets", 4, {})

    def make_app(self, name="answer", *, has_key_order=True, call_s=0, discards=False):
        app = onceflow.App("desk", topic_partitions=4)
        counts = app.Table("counts", default=int)
        options = {"concurrency": 4, "in_order": "key"} if has_key_order else {}

        @app.agent(app.topic("tickets", key_type=str, value_type=int), name=name, **options)
        async def answer(stream):
            async for key, number in stream.items():
                if not discards:
                    await asyncio.sleep(call_s)
                    counts[key] += 1
                    await app.send("out", key=key, value=f"{number}/{counts[key]}".encode())

        return app

    def start(self, **options):
        worker = self.simulation.add_worker(partial(self.make_app, **options))
        worker.start()
        worker.restart_s = None
        self.simulation.sleep(10)
        return worker

    def stop(self, worker):
        worker.stop()
        self.simulation.wait_until(lambda: worker.process is None, 60)

    def send(self):
        self.rounds += 1
        for key in range(KEYS):
            self.kafka.append("tickets", b"k%d" % key, b"%d" % self.rounds)
        self.simulation.sleep(3)

    def command(self, action):
        def run():
            app = prepare_runtime(self.make_app()).app
            pause_or_resume_agent(app, "answer-pending", action, "", fetch_deployed_agents(app))

        self.simulation.run_command(lambda: asyncio.to_thread(run))

    def describe(self):
        """Return the distinct output sequences of the keys, and the exit codes of failures."""
        out = self.kafka.records("out")
        found = {b" ".join(e.value for e in out if e.key == b"k%d" % key) for key in range(KEYS)}
        return (
            f"{b' | '.join(sorted(found)).decode()}, exits {[e.code for e in self.exits if e.code]}"
        )


def added_in_a_rolling_restart(desk):
    ready = []
    for old in [desk.start(has_key_order=False) for _ in range(3)]:
        desk.stop(old)
        new = desk.start()
        desk.send()
        ready.append(new.runtime is not None and new.runtime.context.health.check_readiness().ok)
    return f"{desk.describe()}, ready {sum(ready)}"


def run_and_find_input(desk):
    """Return which topic the agent reads, for its worker and for a command."""
    worker = desk.start()
    desk.send()
    apps = [worker.runtime.app]
    desk.stop(worker)

    def load():
        apps.append(build_app_target(desk.make_app(), "simulated.invalid:9092").app)

    desk.simulation.run_command(lambda: asyncio.to_thread(load))
    [topic] = {each.agents["answer"].channel.get_topic_name() for each in apps}
    return topic


def without_the_offset_backup(desk):
    run_and_find_input(desk)
    desk.kafka.delete_topic("desk-onceflow-positions")
    [found] = {run_and_find_input(desk) for _ in range(2)}
    return f"{found}; {desk.describe()}"


def leave_pending_records(desk, **change):
    worker = desk.start()
    desk.send()
    desk.stop(worker)
    worker = desk.start(call_s=1000)
    desk.send()
    desk.stop(worker)
    desk.stop(desk.start(**change))


def finish_and_change(desk, *, discards=False, **change):
    leave_pending_records(desk, **change)
    desk.command(PauseAction.PAUSE)
    worker = desk.start(discards=discards)
    desk.send()
    before = desk.describe()
    desk.stop(worker)
    desk.command(PauseAction.RESUME)
    desk.start(**change)
    return f"{before}; {desk.describe()}"


removed = partial(finish_and_change, has_key_order=False)
renamed = partial(finish_and_change, name="reply")
discarded = partial(removed, discards=True)


def hand_over_a_changed_value(desk):
    """A rebalance interrupts records between the change of a value and its assignment."""

    def make_app():
        app = onceflow.App("desk", topic_partitions=4, strict=True, web_enabled=False)
        history = app.Table("history", default=list)
        tickets = app.topic("tickets", key_type=str, value_type=int)

        @app.agent(tickets, name="answer", concurrency=32, in_order="key", call_timeout_s=99)
        async def answer(stream):
            async for key, number in stream.items():
                numbers = history[key]
                numbers.append(number)
                await asyncio.sleep(60)
                history.update({key: numbers})
                await app.send("out", key=key, value=f"{number}/{len(numbers)}".encode())

        return app

    desk.make_app = make_app
    desk.start()
    for key in range(3 * KEYS):  # Enough for the first worker to keep some, and to commit again.
        desk.kafka.append("tickets", b"k%d" % key, b"1")
    desk.start()
    desk.simulation.sleep(100)
    return desk.describe()


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Desk(simulation)))
        return " ".join(map(str, [result, *simulation.problems]))
