"""Programs that select the order of their records, or whose watermarks follow their edges."""

from corpus.catalogue import USERS, json_topic, program, record
from corpus.programs.event_time import reporter
from corpus.programs.expiring_state import visits

ORDERS = {"default": (None,), "time": ("time",), "arrival": ("arrival",)}


@program("0.3.0", variants=ORDERS)
def order_behind_group_by(app, order):
    previous, seen = app.Table("previous", ttl=100), json_topic(app, "seen")

    @app.agent(json_topic(app, "moves"), name="chain", order=order)
    async def chain(stream):
        async for account, move in stream.group_by("account", name="account").items():
            await seen.send(key=account, value=[move["n"], previous.get(account)])
            previous[account] = move["n"]

    return [
        record("moves", USERS[n % 3], {"n": n, "account": f"a{n % 2}"}, 20 * n) for n in range(8)
    ]


@program("0.3.0")
def merged_agents_of_one_topic(app):
    """The agent that is declared first gets each record first, whatever its name."""
    totals, orders = app.Table("totals", default=int), json_topic(app, "orders")

    @app.agent(orders, order="time")
    async def multiply(stream):
        async for user, _ in stream.items():
            totals[user] *= 10

    @app.agent(orders, order="time", sink=[json_topic(app, "results")])
    async def add(stream):
        async for user, order in stream.items():
            totals[user] += order["n"]
            yield totals[user]

    return visits()


@program(
    "0.3.0",
    variants={
        "sorted": ({"key": "id"},),
        "arrival": ({"key": "id", "order": "arrival"},),
        "within-a-key": ({"key": "id", "scope": "key"},),
        "record-key": ({},),
    },
)
def deduplicated_topic(app, options):
    unique = app.deduplicate(json_topic(app, "orders"), name="ids", within=100, **options)

    @app.agent(unique, sink=[json_topic(app, "unique")])
    async def pass_on(stream):
        async for order in stream:
            yield order

    return visits()


@program("0.3.0", variants={"declared": (["sales"],), "observed": (None,)})
def windows_behind_a_send_by_name(app, uses):
    totals = app.Table("totals", default=int, on_window_close=reporter(app)).tumbling(60, grace=10)

    @app.agent(json_topic(app, "sales", partitions=1))
    async def sell(stream):
        async for shop, cents in stream.items():
            totals[shop] += cents

    @app.agent(json_topic(app, "refunds", partitions=1), uses=uses)
    async def refund(stream):
        async for shop, cents in stream.items():
            await app.send("sales", key=shop, value=-cents, key_serializer="raw")

    # The refund at 50 s is late unless the table still knows the edge in the second half.
    return [
        record("refunds" if at_s in (5, 50, 210) else "sales", "shop", at_s, at_s)
        for at_s in (5, 10, 20, 30, 100, 50, 200, 210)
    ]
