"""A carried table matters only if its entries can reach something that shadow mode keeps."""

import pytest

import onceflow
from onceflow.engine.upgrade.shadow_effects import may_depend_on

carried = computed = out = None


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


async def writes_back(stream):
    async for key, cents in stream.items():
        entry = carried.setdefault(key, {"amounts": []})
        entry["amounts"].append(cents)
        entry["last"] = cents
        total = carried[key]
        total += cents
        carried[key] = total
        computed[key] += 1


async def keeps_a_changed_entry(stream):
    async for key, cents in stream.items():
        total = carried[key]
        total += cents
        computed[key] = total


async def changes_either_entry(stream):
    async for key, cents in stream.items():
        entry = carried[key]
        if cents:
            entry = computed[key]
        entry.append(carried[key])


async def changes_a_kept_default(stream):
    async for key, cents in stream.items():
        entry = carried.get(key, computed[key])
        entry.append(cents)


async def moves_an_entry(stream):
    async for key in stream:
        entry = carried[key]
        entry.append(computed.pop(entry[0]))


async def reuses_a_variable(stream):
    async for key, cents in stream.items():
        total = carried[key] + cents
        carried[key] = total
        if cents:
            total = computed[key] + 1
            computed[key] = total


async def may_replace_a_variable(stream):
    async for key, cents in stream.items():
        total = carried[key]
        if cents:
            total = 0
        computed[key] = total


async def keeps_a_variable_for_the_next_record(stream):
    total = 0
    async for key in stream:
        computed[key] = total
        total = carried[key]


@pytest.fixture
def agents(monkeypatch):
    app = onceflow.App("shop", broker="onceflow://127.0.0.1:1")
    monkeypatch.setitem(globals(), "carried", app.Table("carried", default=int))
    monkeypatch.setitem(globals(), "computed", app.Table("computed", default=int))
    monkeypatch.setitem(globals(), "out", app.topic("out"))
    functions = [reports, multiplies, skips, writes_back, keeps_a_changed_entry]
    functions += [changes_either_entry, changes_a_kept_default, moves_an_entry]
    functions += [reuses_a_variable, may_replace_a_variable, keeps_a_variable_for_the_next_record]
    return {e.__name__: app.agent(app.topic("in"), name=e.__name__)(e) for e in functions}


@pytest.mark.parametrize(
    ("is_sender", "harmless"),
    [
        (False, {"reports", "writes_back", "reuses_a_variable"}),
        (True, {"writes_back", "reuses_a_variable"}),
    ],
)
def test_only_values_that_are_kept_count(agents, is_sender, harmless):
    assert harmless == {
        name
        for name, agent in agents.items()
        if not may_depend_on(agent, "carried", ["carried"], is_sender=is_sender)
    }
