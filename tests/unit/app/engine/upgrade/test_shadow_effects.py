"""A carried table matters only if its entries can reach something that shadow mode keeps."""

import pytest

import onceflow
from onceflow.engine.upgrade.shadow_effects import may_depend_on


@pytest.fixture
def agents():
    app = onceflow.App("shop", broker="onceflow://127.0.0.1:1")
    carried, computed = app.Table("carried", default=int), app.Table("computed", default=int)
    out = app.topic("out")

    async def reports(stream):
        async for key, cents in stream.items():
            total = carried.get(key, 0) + cents
            carried[key] = total
            if total > 100:
                await out.send(value=total)
            computed[key] += 1

    async def multiplies(stream):
        async for key, count in stream.items():
            price = carried[key]
            cents = count * price
            computed[key] += cents

    async def skips(stream):
        async for key in stream:
            if key in carried:
                continue
            computed[key] += 1

    functions = reports, multiplies, skips
    return {e.__name__: app.agent(app.topic("in"), name=e.__name__)(e) for e in functions}


@pytest.mark.parametrize(("is_sender", "harmless"), [(False, {"reports"}), (True, set())])
def test_only_values_that_are_kept_count(agents, is_sender, harmless):
    assert harmless == {
        name
        for name, agent in agents.items()
        if not may_depend_on(agent, "carried", ["carried"], is_sender=is_sender)
    }
