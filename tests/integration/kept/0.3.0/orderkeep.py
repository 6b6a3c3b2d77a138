"""Sorted topics, standby replicas, a followed table, and an edge that only the manifest knows."""

import os

import onceflow

NEVER = 10**9  # seconds; a quiet partition keeps its readers waiting
app = onceflow.App(
    "keep-order",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    standby_replicas=1,
)


def topic(name, **more):
    return app.topic(name, key_type=str, value_serializer="json", **more)


moves, chained, unique, closed, rated = (
    topic("moves", idle_after=NEVER),
    *map(topic, ("chained", "unique", "closed", "rated")),
)
sales, refunds, rates, quotes = (
    topic(name, partitions=1, idle_after=NEVER) for name in ("sales", "refunds", "rates", "quotes")
)


async def close(key, value):
    await closed.send(key=key[0], value=[int(key[1][0]), value])


previous = app.Table("previous", ttl=86400)  # the TTL makes a new application of this release sort
minute = app.Table("minute", default=int, partitions=1, on_window_close=close).tumbling(
    60, grace=10
)
rate = app.Table("rate", partitions=1)
rate.follow(rates)


@app.agent(moves, name="chain")
async def chain(stream):
    async for account, move in stream.group_by("account", name="account").items():
        await chained.send(key=account, value=[move["n"], previous.get(account)])
        previous[account] = move["n"]


@app.agent(moves, name="first")
async def first(stream):
    async for user, move in stream.deduplicate("id", within=86400, name="moves").items():
        await unique.send(key=user, value=move["n"])


@app.agent(sales, name="sell")
async def sell(stream):
    async for shop, cents in stream.items():
        minute[shop] += cents


@app.agent(refunds, name="refund")
async def refund(stream):
    async for shop, cents in stream.items():
        await app.send("sales", key=shop, value=-cents, key_serializer="raw")


@app.agent(quotes, name="quote")
async def quote(stream):
    async for shop, n in stream.items():
        await rated.send(key=shop, value=[n, rate[shop]])
