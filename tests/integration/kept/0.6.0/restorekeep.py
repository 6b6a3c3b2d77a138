"""Two agents with ``in_order="key"``, and a topic that the application writes and reads.

The first deployment, FIRST, has only ``note``. HOLD keeps some records from finishing.
"""

import asyncio
import os

import onceflow

app = onceflow.App(
    "keep-restore",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    web_enabled=False,
)


def topic(name):
    return app.topic(name, key_type=str, value_serializer="json")


noted, counts = topic("noted"), app.Table("counts", default=int)


@app.agent(topic("notes"), name="note", concurrency=4, in_order="key")
async def note(stream):
    async for event in stream.events():
        counts[event.key] += 1
        await noted.send(key=event.key, value=[event.key, counts[event.key], event.message.topic])


if "FIRST" not in os.environ:
    answers, routed, booked = map(topic, ("answers", "routed", "booked"))
    totals, balances = app.Table("totals", default=int), app.Table("balances", default=int)

    @app.agent(topic("tickets"), name="answer", concurrency=8, in_order="key", call_timeout_s=3600)
    async def answer(stream):
        async for event in stream.events():
            user, n = event.key, event.value
            total, call_key = totals[user] + n, event.idempotency_key()
            await asyncio.sleep(3000 if "HOLD" in os.environ and n == 40 else 0.001)
            totals[user] = total
            await answers.send(key=user, value=[n, total, call_key])

    @app.agent(topic("moves"), name="route")
    async def route(stream):
        async for user, n in stream.items():
            await routed.send(key=user, value=n)

    @app.agent(routed, name="book", on_error="wait")
    async def book(stream):
        async for user, n in stream.items():
            if "HOLD" in os.environ and n >= 60:
                raise ConnectionError("the rest stays unprocessed")
            balances[user] += n
            await booked.send(key=user, value=[n, balances[user]])
