"""Programs that stall, fall behind or lose records if an agent waits when it should not."""

import asyncio
from contextvars import ContextVar

from mode import Signal

from corpus.catalogue import Deployment, Workload, json_topic, progress_program, record

ONLY_FAUST, ONLY_NEW = (Deployment.FAUST,), (Deployment.NEW,)


def backlog(*topics):
    return [record(topic, "tea", 5, at_s) for at_s, topic in enumerate(topics)]


@progress_program(deployments=ONLY_FAUST)
def agent_waits_for_another(app):
    prices, loaded, billed = app.Table("prices", default=int), asyncio.Event(), []

    @app.agent(json_topic(app, "prices"))
    async def load(stream):
        async for item, cents in stream.items():
            prices[item] = cents
            loaded.set()

    @app.agent(json_topic(app, "orders"))
    async def bill(stream):
        await loaded.wait()
        async for item, count in stream.items():
            billed.append(count * prices[item])

    return Workload([backlog("orders", "prices")], {"the order is billed": lambda: 25 in billed})


@progress_program(deployments=ONLY_FAUST)
def quick_agent_beside_a_slow_one(app):
    prices, done = app.Table("prices", default=int), []

    @app.agent(json_topic(app, "mails"))
    async def mail(stream):
        async for item, _ in stream.items():
            await asyncio.sleep(0 if "order" in done else 0.05, prices[item])
            done.append("mail")

    @app.agent(json_topic(app, "orders"))
    async def bill(stream):
        async for item, _ in stream.items():
            done.append("order" if prices[item] >= 0 else "credit")

    return Workload(
        [backlog(*["mails"] * 100, "orders")],
        {"the order overtakes most mails": lambda: "order" in done[:50]},
    )


@progress_program(deployments=ONLY_FAUST)
def calls_of_several_agents(app):
    prices, calls = app.Table("prices", default=int), [0]
    topics = ["tax", "stock", "fraud", "shipping"]

    async def call(stream):
        async for item, _ in stream.items():
            calls.append(calls[-1] + 1)
            await asyncio.sleep(0 if 4 in calls else 0.05, prices[item])
            calls.append(calls[-1] - 1)

    for topic in topics:
        app.agent(json_topic(app, topic), name=topic)(call)
    return Workload([backlog(*topics * 20)], {"four calls overlap": lambda: 4 in calls})


def label_orders(app, cities, **options):
    """Look up the city of each order's customer. One order is 10 ms older than its customer."""
    labels = {}

    @app.agent(json_topic(app, "orders"), **options)
    async def label(stream):
        async for customer, number in stream.items():
            labels[number] = cities[customer]

    # The first records of a followed topic are loaded ahead of any order.
    first = [record("customers", "ann", "Oslo"), record("orders", "ann", 0, 1)]
    records = [
        record("orders", "bob", 1, 5),
        record("customers", "bob", "Lyon", 5.01),
        record("orders", "ann", 2, 6),
    ]
    expected = {0: "Oslo", 1: "Lyon", 2: "Oslo"}
    return Workload([first, records], {"all orders get labels": lambda: labels == expected})


@progress_program()
def retry_needs_another_agent(app, **options):
    cities = app.Table("cities")

    @app.agent(json_topic(app, "customers"))
    async def register(stream):
        async for customer, city in stream.items():
            cities[customer] = city

    return label_orders(app, cities, **options)


@progress_program(variants={"retry": ("retry",), "wait": ("wait",)}, deployments=ONLY_NEW)
def retry_with_a_policy(app, policy):
    return retry_needs_another_agent(app, on_error=policy)


@progress_program(deployments=ONLY_NEW)
def retry_needs_a_followed_topic(app):
    cities = app.Table("cities").follow(json_topic(app, "customers"))
    return label_orders(app, cities, on_error="wait")


@progress_program()
def agent_waits_for_a_task(app):
    connected, beats = asyncio.Event(), []

    @app.task
    async def connect():
        connected.set()

    def beat():
        if not connected.is_set():
            beats.append(asyncio.get_running_loop().call_later(0.05, beat))

    @app.agent(json_topic(app, "orders"))
    async def price(stream):
        beat()
        await connected.wait()
        async for _ in stream.group_by(str, name="count"):
            pass

    # A busy machine has fewer beats, not more.
    return Workload(
        [backlog("orders")],
        {"the task runs within 150 beats": lambda: connected.is_set() and len(beats) < 150},
    )


class Ledger:
    def __init__(self, table):
        self.table = table

    async def book(self, event, **_):
        self.table[event.key] += event.value


def service_made_at_startup(app, table):
    @app.task
    async def set_up():
        app.ledger = Ledger(table)

    return lambda event: app.ledger.book(event)  # noqa: PLW0108 - it does not exist yet


def service_of_the_event(app, table):
    app.ledger = Ledger(table)
    return lambda event: event.app.ledger.book(event)


def signal(_app, table):
    refunded = Signal(name="refunded", owner=Ledger, default_sender=Ledger)
    refunded.connect(lambda _sender, event, **_: Ledger(table).book(event))
    return refunded.send


def context_variable(_app, table):
    current = ContextVar("ledger", default=Ledger(table))  # noqa: B039 - all contexts share it
    return lambda event: current.get().book(event)


WAYS = (service_made_at_startup, service_of_the_event, signal, context_variable)


@progress_program(variants={e.__name__: (e,) for e in WAYS}, deployments=ONLY_NEW)
def window_waits_for_unhinted_code(app, way):
    totals = {}
    table = app.Table("minute", default=int, on_window_close=lambda k, n: totals.update({k[1]: n}))
    minute = table.tumbling(60, grace=10)
    book_refund = way(app, minute)

    @app.agent(json_topic(app, "sales"))
    async def sell(stream):
        async for shop, cents in stream.items():
            minute[shop] += cents

    @app.agent(json_topic(app, "returns"))
    async def refund(stream):
        async for event in stream.events():
            if event.value:
                await book_refund(event)

    sales = [record("sales", "north", 100, at_s) for at_s in (1, 61, 121)]
    return Workload(
        [[record("returns", "north", 0), *sales], [record("returns", "north", -30, 5)]],
        {"the window has the refund": lambda: [*totals.values()] == [70, 100, 100]},
    )
