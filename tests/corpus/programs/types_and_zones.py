"""Programs with table values that JSON has no type for, and with times without a zone."""

import datetime as dt
import os
import time
import uuid
from decimal import Decimal

import faust

from corpus.catalogue import json_topic, orders, program, shown

NOON = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)


class LastVisit(faust.Record):
    at: dt.datetime
    place: tuple


@program(
    variants={
        "untyped": (None, [NOON, (1, 2), {1: "a"}, {3}, Decimal("1.50"), uuid.UUID(int=1)]),
        "record": (LastVisit, LastVisit(NOON, (1, 2))),
    }
)
def entries_in_json_form(app, kind, value):
    plain, shared = app.Table("plain", value_type=kind), app.GlobalTable("shared", value_type=kind)
    hourly = app.Table("hourly", value_type=kind).tumbling(3600, expires=3600)
    seen = json_topic(app, "seen")

    @app.agent(json_topic(app, "orders"))
    async def keep(stream):
        async for user, _ in stream.items():
            before = plain.get(user)
            plain[user] = shared[user] = hourly[user] = value
            found = before, plain[user], shared[user], hourly[user].current()
            await seen.send(key=user, value=shown(found))

    return orders()


@program("0.1.1", variants={"text": (str,), "datetime": (dt.datetime.fromisoformat,)})
def windows_of_times_without_a_zone(app, convert):
    daily = app.Table("daily", default=int).tumbling(86_400)
    daily = daily.relative_to(lambda event: convert(f"2026-01-01T0{event.value['n']}:30:00"))
    results = json_topic(app, "results")

    @app.agent(json_topic(app, "orders"))
    async def count(stream):
        async for user, _ in stream.items():
            set_zone("EET-2")
            daily[user] += 1
            found = daily[user].value()
            set_zone("UTC")
            await results.send(key=user, value=found)

    return orders()


def set_zone(zone):
    os.environ["TZ"] = zone
    time.tzset()
