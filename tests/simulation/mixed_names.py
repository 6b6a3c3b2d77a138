"""Commands that import the program under another module name, for `test_mixed_names`."""

from __future__ import annotations

import asyncio

import onceflow
from onceflow.operate.agent_pause import PauseAction, fetch_deployed_agents, pause_or_resume_agent
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 8


def make_app(module="shop"):
    app = onceflow.App("shop", topic_partitions=2)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("views", value_serializer="json"), name=f"{module}.count")
    async def count(stream):
        async for page in stream.group_by(str, name="page"):
            counts[page] += 1
            await app.send("out", value=page)

    return app


def pause_under_another_module_name(simulation):
    """Return the number of results before the pause, during it, and after it."""
    kafka = simulation.kafka

    def command(action, module):
        app = make_app(module)
        pause_or_resume_agent(app, "count", action, "", fetch_deployed_agents(app))

    def send_and_count():
        simulation.sleep(15)
        for number in range(RECORDS):
            kafka.append("views", b"k%d" % number, b"%d" % number)
        simulation.sleep(3)
        return len(kafka.records("out"))

    for topic in ("views", "out"):
        kafka.create_topic(topic, 2)
    simulation.add_worker(make_app).start()
    before = send_and_count()
    simulation.run_command(lambda: asyncio.to_thread(command, PauseAction.PAUSE, "src.shop"))
    during = send_and_count()
    simulation.run_command(lambda: asyncio.to_thread(command, PauseAction.RESUME, "main"))
    return [before, during, send_and_count()]


def play(seed: int) -> dict:
    with temporary_run_directory() as directory:
        simulation = Simulation(seed, directory)
        results = simulation.run(lambda: pause_under_another_module_name(simulation))
        return {"results": results, "problems": simulation.problems}
