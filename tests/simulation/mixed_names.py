"""Workers and commands that disagree about names, for `test_mixed_names`."""

from __future__ import annotations

import asyncio
from functools import partial

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.agent_pause import PauseAction, fetch_deployed_agents, pause_or_resume_agent
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation


def make_app(partitions, *, is_old=False, has_table=True, module="shop"):
    app = onceflow.App("shop", topic_partitions=partitions)
    counts = app.Table("counts", default=int) if has_table else None
    if is_old:  # Like 0.2.0, it uses Faust's names whatever Kafka shows.
        get_runtime(app).context.has_shared_topic_names = True

    @app.agent(app.topic("views", value_serializer="json"), name=f"{module}.count")
    async def count(stream):
        async for page in stream.group_by(str, name="page"):
            if counts is not None:
                counts[page] += 1
            await app.send("out", value=page)

    return app


class Fleet:
    def __init__(self, simulation, partitions=2, **options):
        self.simulation, self.kafka, self.codes, self.sent = simulation, simulation.kafka, set(), 0
        simulation.is_expected_exit = lambda ended: not self.codes.add(ended.code)
        self.kafka.create_topic("views", partitions, {})
        self.new = simulation.add_worker(partial(make_app, partitions, **options))
        self.old = simulation.add_worker(partial(make_app, partitions, is_old=True, **options))

    def send(self, count=8):
        for _ in range(count):
            self.sent += 1
            self.kafka.append("views", b"k%d" % self.sent, b"%d" % self.sent)

    def count_missing(self):
        return self.sent - len(self.kafka.records("out") if "out" in self.kafka.topics() else ())

    def process(self):
        self.send()
        self.simulation.wait_until(lambda: not self.count_missing(), 60)

    def stop(self, worker):
        worker.restart_s = None
        if worker.process is not None:
            worker.stop()
        self.simulation.wait_until(lambda: worker.process is None, 60)

    def finish(self):
        self.simulation.sleep(15)
        self.process()
        return f"missing {self.count_missing()}, exit codes {sorted(self.codes - {0})}"


def together(simulation, **options):
    fleet = Fleet(simulation, **options)
    fleet.new.start()
    fleet.old.start()
    return fleet.finish()


def together_without_a_table(simulation):
    return together(simulation, has_table=False)


def old_joins_later(simulation, partitions=2):
    fleet = Fleet(simulation, partitions)
    fleet.new.start()
    fleet.process()
    fleet.old.start()
    fleet.finish()
    fleet.stop(fleet.old)
    fleet.stop(fleet.new)
    abandoned = partial(fleet.kafka.records, "shop-shop.count-views-page-repartition")
    before = len(abandoned())
    fleet.new.start()
    result = fleet.finish()
    return result if len(abandoned()) <= before else "the names have changed again"


def old_joins_for_one_partition(simulation):
    return old_joins_later(simulation, 1)


def unread_records_are_not_abandoned(simulation):
    fleet = Fleet(simulation)
    fleet.new.start()
    fleet.process()
    fleet.stop(fleet.new)
    fleet.old.start()
    fleet.process()
    fleet.sent += 1
    fleet.kafka.append("shop-shop.count-views-page-repartition", b"0", b"0")
    fleet.new.start()
    simulation.wait_until(lambda: 2 in fleet.codes, 60)
    fleet.stop(fleet.old)
    fleet.new.start()
    return fleet.finish()


def pause_under_another_module_name(simulation):
    def command(action, module):
        app = make_app(2, module=module)
        pause_or_resume_agent(app, "count", action, "", fetch_deployed_agents(app))

    fleet = Fleet(simulation)
    fleet.new.start()
    fleet.process()
    simulation.run_command(lambda: asyncio.to_thread(command, PauseAction.PAUSE, "src.shop"))
    simulation.sleep(15)
    fleet.send()
    simulation.sleep(3)
    waiting = fleet.count_missing()
    simulation.run_command(lambda: asyncio.to_thread(command, PauseAction.RESUME, "main"))
    return f"{waiting} waited, {fleet.finish()}"


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](simulation))
        return " ".join(map(str, [result, *simulation.problems]))
