"""Records that fail after a send, on a worker that has long had no input."""

from __future__ import annotations

import asyncio

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation


def create_app(on_error, failed):
    app = onceflow.App("shop", topic_partitions=1, on_error=on_error)
    approved = app.topic("approved", value_type=int)

    @app.agent(app.topic("cards", value_type=int))
    async def approve(stream):
        async for number in stream:
            await approved.send(value=number)
            await asyncio.sleep(0.005)
            if number not in failed:
                failed.add(number)
                raise ConnectionError("the bank has hung up")

    return app


def play(on_error):
    """Return how long each result or dead letter takes. Empty epochs have various ages by then."""
    with temporary_run_directory() as directory:
        simulation, failed = Simulation(0, directory), set()
        kafka, scheduler = simulation.kafka, simulation.scheduler
        output = "approved" if on_error == "retry" else "shop-dead-letter"

        def measure(number):
            simulation.sleep(0.9 + number / 5)
            begun_s = scheduler.now
            kafka.append("cards", None, b"%d" % number)
            simulation.wait_until(lambda: len(kafka.records(output)) > number, 30)
            return scheduler.now - begun_s

        def run():
            kafka.create_topic("cards", 1)
            simulation.add_worker(lambda: create_app(on_error, failed)).start()
            return [measure(number) for number in range(8)]

        return simulation.run(run)
