"""Second deployments that add an agent or a topic, for `test_topic_advice`."""

from __future__ import annotations

from functools import partial

import pytest

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.refusals import RESET
from simulation.advice.shop import CONFIG, Shop, topic


def copy(app, name="shop.audit", source="payments", target="audited", **options):
    output = topic(app, target)

    @app.agent(topic(app, source) if isinstance(source, str) else source, name=name, **options)
    async def run(stream):
        async for key, value in stream.items():
            await output.send(key=key, value=value)


def first(app, name="shop.book"):
    copy(app, name, target="totals")


def add(**options):
    return lambda app: (first(app), copy(app, **options))


def add_behind_group_by(app):
    first(app)
    copy(app, source=app.group_by(topic(app, "payments"), str, name="cents"))


CHANGES = {
    "added": add(),
    "added in key order": add(concurrency=2, in_order="key"),
    "added behind group_by": add_behind_group_by,
    "added, and another moved": lambda app: (first(app, "books.book"), copy(app)),
    "added for another topic": add(source="deposits"),
    "added after a reset": add(),
    "another application": copy,
    "renamed": partial(first, name="shop.enter"),
    "followed": lambda app: (first(app), app.Table("last").follow(topic(app, "payments"))),
    "misspelt input": add(source="deposit"),
    "misspelt own input": add(source="paymnets"),
    "own input without a letter": add(source="paymets"),
    "singular of own input": add(source="payment"),
    "misspelt output": add(source="deposits", target="Totals"),
}


def _deploy(shop, name):
    shop.deploy(first)
    shop.start()
    shop.pay()
    shop.pay("deposits")
    shop.stop()
    if name == "added after a reset":
        shop.run(RESET)
    shop.deploy(CHANGES[name], strict=True)
    if name == "another application":
        shop.worker = shop.simulation.add_worker(_create_other_app)
    starts = []
    for _ in range(2):
        starts.append([each.selector for each in shop.start().runtime.context.diagnostics.found])
        shop.stop()
    assert starts[1] == [], "a restart has repeated the advice"
    return len(shop.read("audited")), starts[0]


def _create_other_app(**settings):
    app = onceflow.App("audit", **{"broker": f"onceflow://{CONFIG.bootstrap_servers}", **settings})
    copy(app)
    return app


def play(name: str):
    """Return how many of 12 earlier records the added agent has copied, and the advice."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: _deploy(Shop(simulation, patch), name))
