"""Agents skip records that another application has sent to itself."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.testing import TopologyDriver


@pytest.mark.parametrize("names", [("one",), ("one", "two")])
async def test_agents_skip_dead_letters_that_another_application_replayed(names, tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.topic("orders", key_type=str, value_type=int)
    found = {name: [] for name in names}
    seen = []

    def reader(name):
        async def read(stream):
            async for event in stream.events():
                found[name].append(event.value)
                seen.extend(event.headers or ())

        return read

    for name in names:
        app.agent(orders, name=name)(reader(name))
    readers = [
        ["orders", {"app": "shop"}],
        ["orders", {"app": "another"}],
        ["orders", "one", {"app": "another"}],
        ["orders", "one", {"app": "shop"}],
        ["orders", "renamed", {"app": "shop"}],
        ["views", {"app": "another"}],
        ["orders", {"app": ["odd"]}, {}],
        ["orders"],
    ]
    async with TopologyDriver(app, tmp_path) as driver:
        for number, each in enumerate(readers):
            headers = {"onceflow-readers": json.dumps(each).encode()}
            await driver.feed(orders, number, key="ann", headers=headers)
        await driver.settle()
    wanted = {"one": [0, 3, 4, 5, 7], "two": [0, 4, 5, 7]}
    assert found == {name: wanted[name] for name in names}
    assert "onceflow-readers" not in dict(seen)
