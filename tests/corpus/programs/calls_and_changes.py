"""Programs with calls in key order, sorted sends, times in sinks, and Debezium's change events."""

import asyncio
import json
import re

from corpus.catalogue import T0_S, USERS, Input, json_topic, orders, program, record, shown
from onceflow import sinks


@program("0.4.0")
def calls_in_key_order(app):
    history, answers = app.Table("history", default=list), json_topic(app, "answers")

    @app.agent(json_topic(app, "orders"), name="answer", concurrency=10, in_order="key")
    async def answer(stream):
        async for event in stream.events():
            user, order = event.key, event.value
            earlier = history[user]
            await asyncio.sleep(0)
            history[user] = [*earlier, order["n"]]
            # Only the hash of the application and agent depends on the release.
            unscoped = re.sub(r"\.[0-9a-f]{12}(?=-)", "", event.idempotency_key())
            keys = unscoped, event.idempotency_key(per_agent=True)
            await answers.send(key=user, value=[earlier, *keys])

    return orders(8)


@program("0.4.0")
def order_behind_send(app):
    previous, by_account = app.Table("previous"), json_topic(app, "by-account")

    @app.agent(json_topic(app, "moves"))
    async def relay(stream):
        async for move in stream:
            await by_account.send(key=move["account"], value=move["n"])

    @app.agent(by_account, order="time", sink=[json_topic(app, "seen")])
    async def chain(stream):
        async for account, n in stream.items():
            earlier, previous[account] = previous.get(account), n
            yield [n, earlier]

    return [
        record("moves", USERS[n % 3], {"n": n, "account": f"a{n % 2}"}, 20 * n) for n in range(8)
    ]


@program(
    "0.4.0",
    variants={
        "unit": ({"time_unit": "ms"}, T0_S * 1000 + 250),
        "zone": ({"time_zone": "Europe/Berlin"}, "2026-07-01 12:00"),
        "format": ({"time_format": "%d/%m/%Y", "time_zone": "UTC"}, "01/02/2026"),
    },
)
def times_in_rows(app, options, at):
    columns = {"id": "INTEGER", "at": "TIMESTAMPTZ"}
    table = sinks.SQLite("rows.db", table="rows", key=["id"], create_table=columns, **options)

    @app.agent(json_topic(app, "orders"), sink=[table])
    async def store(stream):
        async for order in stream:
            yield {"id": order["n"], "at": at}

    return orders(4)


def change_event(at_s, operation, customer, notes=None):
    """A change of a PostgreSQL row, as Kafka Connect's JSON converter writes it."""
    id_field = {"field": "id", "type": "int32"}
    columns = [
        id_field,
        {"field": "born", "type": "int32", "name": "io.debezium.time.Date"},
        {"field": "profile", "type": "string", "name": "io.debezium.data.Json"},
        {"field": "notes", "type": "string"},
    ]
    row = {"type": "struct", "optional": True, "fields": columns}
    fields = [
        row | {"field": "before"},
        row | {"field": "after"},
        {"field": "source", "type": "struct", "fields": [{"field": "connector", "type": "string"}]},
        {"field": "op", "type": "string"},
    ]
    after = {"id": customer, "born": 7_000, "profile": json.dumps({"tier": at_s}), "notes": notes}
    key = {"schema": {"type": "struct", "fields": [id_field]}, "payload": {"id": customer}}
    value = {
        "schema": {"type": "struct", "name": "crm.public.customers.Envelope", "fields": fields},
        "payload": {
            "before": None,
            "after": None if operation == "d" else after,
            "source": {"connector": "postgresql"},
            "op": operation,
        },
    }
    return Input("changes", json.dumps(key).encode(), json.dumps(value).encode(), T0_S + at_s)


@program("0.4.0")
def replicated_changes(app):
    from onceflow.debezium import read_change  # noqa: PLC0415 - earlier releases lack it

    columns = {"id": "INTEGER", "born": "TEXT", "profile": "TEXT", "notes": "TEXT"}
    replica = sinks.SQLite("rows.db", table="rows", key=["id"], create_table=columns)
    seen = json_topic(app, "seen")

    @app.agent(app.topic("changes", key_serializer="json"), sink=[replica])
    async def replicate(stream):
        async for event in stream.events():
            change = read_change(event)
            await seen.send(key=change.operation, value=shown((change.key, change.row)))
            yield change.to_upsert()

    return [
        change_event(0, "r", 1, "a long text"),
        change_event(1, "c", 2, "another text"),
        change_event(2, "u", 1, "__debezium_unavailable_value"),
        change_event(3, "d", 2),
    ]
