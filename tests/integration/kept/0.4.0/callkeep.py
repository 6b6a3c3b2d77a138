"""An agent in key order, whose calls for one key can hang."""

import asyncio
import os

import onceflow

app = onceflow.App(
    "keep-calls", broker=os.environ["BROKER"], datadir=os.environ["DATA"], topic_partitions=2
)
tickets = app.topic("tickets", key_type=str, value_serializer="json")
answers = app.topic("answers", key_type=str, value_serializer="json")
totals = app.Table("totals", default=int)


@app.agent(tickets, name="answer", concurrency=20, in_order="key")
async def answer(stream):
    async for user, n in stream.items():
        await asyncio.sleep(3600 if "HANG" in os.environ and user == "u3" else 0)
        totals[user] += n
        await answers.send(key=user, value=[n, totals[user]])
