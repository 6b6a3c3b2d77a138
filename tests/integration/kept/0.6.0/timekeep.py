"""Local days on a topic pattern that feed months, sessions that close early, and table joins."""

import operator
import os

import onceflow
from onceflow.sinks import SQLite

NEVER = 10**9  # seconds; a quiet partition keeps its readers waiting
ZONE = "Europe/Berlin"
app = onceflow.App(
    "keep-time",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    outbox_retention="9999d",
    web_enabled=False,
)


def topic(*name, **more):
    return app.topic(*name, key_type=str, value_serializer="json", **more)


def report_to(destination):
    async def report(key, value):
        user, (start, _) = key
        await destination.send(key=user, value=[user, int(start), value])

    return report


daily, monthly, visited, joined = map(topic, ("daily", "monthly", "visited", "joined"))
days = app.Table("days", default=int, on_window_close=report_to(daily))
days = days.tumbling("day", zone=ZONE, grace=int(os.environ["GRACE_S"]))
months = app.Table("months", default=int, on_window_close=report_to(monthly))
months = months.tumbling("month", zone=ZONE, grace=0)
visits = app.Table("visits", default=list, on_window_close=report_to(visited))
visits = visits.session(300, merge=operator.add, grace=10)
orders, customers, payments = (
    app.Table(name).follow(topic(name, idle_after=NEVER))
    for name in ("orders", "customers", "payments")
)
columns = {"user": "TEXT", "start": "INTEGER", "total": "INTEGER"}
bills = SQLite("bills.db", table="bills", create_table=columns, name="bills")


@app.agent(topic(pattern=r"charges\.[a-z]+$", idle_after=NEVER), name="charge")
async def charge(stream):
    async for user, n in stream.items():
        days[user] += n


@app.agent(daily, name="bill", sink=[bills])
async def bill(stream):
    async for user, start, total in stream:
        months[user] += total
        yield {"user": user, "start": start, "total": total}


@app.agent(topic("clicks", idle_after=NEVER), name="click")
async def click(stream):
    async for user, n in stream.items():
        visits[user] += [n]
        if len(visits[user].value()) == 7:
            visits[user].close()


def report_join(name, join):
    @app.agent(join, name=name)
    async def report(stream):
        async for event in stream.events():
            await joined.send(key=event.key, value=[name, event.key, round(event.timestamp)])


report_join("customer", orders.join(customers, by="customer"))
report_join("payment", orders.join(payments))
