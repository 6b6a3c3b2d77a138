"""A carried table matters only if its entries can reach something that shadow mode keeps."""

import asyncio
import heapq
import json
import math
from typing import NamedTuple

import pytest

import onceflow
from onceflow.engine.upgrade.shadow_effects import may_depend_on

carried = computed = out = last_total = None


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


class Report(NamedTuple):
    count: int
    total: int


def describe(key, total):
    return f"{key}: {total}"


def take(key):
    return computed.pop(key)


def get_price(key):
    return carried[key]


async def builds_values(stream):
    async for key, cents in stream.items():
        count = computed[key]
        carried[key] = Report(count, carried[key].total + computed.pop(key.upper(), cents))
        await out.send(key=key.lower(), value=describe(key, carried[key]))
        yield json.dumps({"count": count, "total": carried[key]})


async def pops_while_writing(stream):
    async for key in stream:
        carried[key] = computed.pop(carried[key])


async def pops_while_sending(stream):
    async for key in stream:
        await out.send(value=computed.pop(carried[key]))


async def pops_in_an_index(stream):
    async for key in stream:
        del carried[computed.pop(carried[key])]


async def pops_in_a_branch(stream):
    async for key in stream:
        if carried[key]:
            carried[key] = computed.pop(key)


async def pops_in_a_conditional(stream):
    async for key in stream:
        carried.update({key: carried[key] or computed.pop(key)})


async def pops_in_a_function(stream):
    async for key in stream:
        yield take(carried[key])


async def pops_from_a_kept_entry(stream):
    async for key in stream:
        amounts = computed[key]
        carried[key] = amounts.pop(carried[key])


async def pops_from_a_list_that_is_stored(stream):
    async for key, amounts in stream.items():
        carried[key] = amounts.pop(carried[key])
        computed[key] = amounts


async def assigns_while_writing(stream):
    async for key in stream:
        carried[key] = (total := carried[key] + 1)
        computed[key] = total


async def also_reads_in_a_function(stream):
    async for key in stream:
        carried[key] += 1
        computed[key] = get_price(key)


async def reports_in_tasks(stream):
    def label(key, total):
        return f"{key}: {total}"

    async def consume(source):
        async for key, cents in source.items():
            total = carried[key] + cents
            carried[key] = total
            await out.send(value=label(key, total))
            computed[key] += 1

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(consume(stream))
        tasks.create_task(consume(stream))


async def returns_an_entry(stream):
    def read(key):
        total = carried[key]
        return total  # noqa: RET504

    async for key in stream:
        computed[key] = read(key)


async def yields_an_entry(stream):
    def read(key):
        yield carried[key]

    async for key in stream:
        computed[key] = sum(read(key))


async def passes_an_entry(stream):
    def store(key, total):
        computed[key] = total

    async for key in stream:
        yield store(key, carried[key])


async def passes_a_kept_table(stream):
    def move(table, key):
        carried[key] = table.pop(carried[key])

    async for key in stream:
        move(computed, key)


async def passes_a_list_that_is_stored(stream):
    def move(items, key):
        carried[key] = items.pop(carried[key])

    async for key, amounts in stream.items():
        move(amounts, key)
        computed[key] = amounts


async def assigns_a_shared_variable(stream):
    def read(key):
        nonlocal total
        total = carried[key]

    async for key in stream:
        total = 0
        read(key)
        computed[key] = total


async def reads_a_shared_variable(stream):
    total = 0

    def store(key):
        computed[key] = total

    async for key in stream:
        total = carried[key]
        store(key)


async def assigns_a_global_of_a_local_name(stream):
    def read(key):
        global last_total  # noqa: PLW0603
        last_total = carried[key]

    async for key in stream:
        last_total = 0
        read(key)
        yield last_total


async def hides_the_table(stream):
    def copy(carried, key):
        carried[key] += 1

    async for key in stream:
        carried[key] += 1
        copy(computed, key)


async def hands_out_a_function(stream):
    def note(key):
        carried[key] += 1

    stream.add_processor(note)
    async for key in stream:
        computed[key] += 1


async def pops_through_an_alias(stream):
    async for key, amounts in stream.items():
        rest = amounts
        carried[key] = rest.pop(carried[key])
        computed[key] = amounts


async def pops_through_an_alias_of_a_part(stream):
    async for key, order in stream.items():
        parts = {"lines": order.lines}
        lines = parts["lines"] or []
        yield lines.pop(carried[key])
        computed[key] = order


async def pops_without_an_argument(stream):
    async for key, amounts in stream.items():
        if carried[key]:
            yield amounts.pop()
        computed[key] = amounts


async def pushes_with_a_library(stream):
    async for key, amounts in stream.items():
        yield heapq.heappushpop(amounts, carried[key])
        computed[key] = amounts


def reduce_lines(order, cents):
    for line in order.lines:
        line.cents -= cents


def discount(order, cents):
    reduce_lines(order, cents)
    return order


async def discounts_in_a_function(stream):
    async for key, order in stream.items():
        await out.send(value=discount(order, carried[key]))
        computed[key] += order.cents


async def discounts_in_a_method_of_an_entry(stream):
    async for key, order in stream.items():
        rest = carried[key].discount(order)
        yield rest
        computed[key] += order.cents


class Formatter:
    def render(self, order, total):
        fields = {"id": order.id.upper(), "lines": len(order.lines)}
        fields["total"] = math.floor(total)
        return json.dumps(fields)


formatter = Formatter()


async def only_reads_plain_objects(stream):
    async for key, text in stream.items():
        order = json.loads(text)
        total = carried.get(key, 0) + order.cents
        if total > 100:
            await out.send(key=key.lower(), value=order.asdict())
            yield json.dumps([order, total])
        yield formatter.render(order, total)
        yield total.scaleb(-2)
        computed[key] += order.cents


@pytest.fixture
def agents(monkeypatch):
    app = onceflow.App("shop", broker="onceflow://127.0.0.1:1")
    monkeypatch.setitem(globals(), "carried", app.Table("carried", default=int))
    monkeypatch.setitem(globals(), "computed", app.Table("computed", default=int))
    monkeypatch.setitem(globals(), "out", app.topic("out"))
    functions = [reports, multiplies, skips, writes_back, keeps_a_changed_entry]
    functions += [changes_either_entry, changes_a_kept_default, moves_an_entry]
    functions += [reuses_a_variable, may_replace_a_variable, keeps_a_variable_for_the_next_record]
    functions += [builds_values, pops_while_writing, pops_while_sending, pops_in_an_index]
    functions += [pops_in_a_branch, pops_in_a_conditional, pops_in_a_function]
    functions += [pops_from_a_kept_entry, pops_from_a_list_that_is_stored]
    functions += [assigns_while_writing, also_reads_in_a_function]
    functions += [reports_in_tasks, returns_an_entry, yields_an_entry, passes_an_entry]
    functions += [passes_a_kept_table, passes_a_list_that_is_stored, assigns_a_shared_variable]
    functions += [reads_a_shared_variable, assigns_a_global_of_a_local_name, hides_the_table]
    functions += [hands_out_a_function, pops_through_an_alias, pops_through_an_alias_of_a_part]
    functions += [pops_without_an_argument, pushes_with_a_library, discounts_in_a_function]
    functions += [discounts_in_a_method_of_an_entry, only_reads_plain_objects]
    return {e.__name__: app.agent(app.topic("in"), name=e.__name__)(e) for e in functions}


@pytest.mark.parametrize(
    ("is_sender", "harmless"),
    [
        (
            False,
            {"reports", "reports_in_tasks", "builds_values", "writes_back", "reuses_a_variable"}
            | {"only_reads_plain_objects"},
        ),
        (True, {"writes_back", "reuses_a_variable"}),
    ],
)
def test_only_values_that_are_kept_count(agents, is_sender, harmless):
    assert harmless == {
        name
        for name, agent in agents.items()
        if not may_depend_on(agent, "carried", ["carried"], is_sender=is_sender)
    }
