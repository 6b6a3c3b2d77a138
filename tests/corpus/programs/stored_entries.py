"""Programs that depend on how a table entry is read."""

import dataclasses
import datetime as dt
import uuid
from decimal import Decimal

import attrs
import faust
import msgspec
import pydantic

from corpus.catalogue import T0_S, json_topic, orders, program, record, shown
from corpus.programs.tables import DataclassSum, RecordSum, keep_last
from corpus.programs.values import Status


def derive(entry):
    entry.is_full = len(entry.last) > 1
    entry.last = entry.last[-2:]
    return entry


class RecordHistory(faust.Record):
    last: list[int]
    is_full: bool = False
    __post_init__ = derive


@dataclasses.dataclass
class DataclassHistory:
    last: list[Decimal]
    is_full: bool = False
    __post_init__ = derive


@attrs.define
class AttrsHistory:
    last: list[int]
    is_full: bool = False
    __attrs_post_init__ = derive


class StructHistory(msgspec.Struct):
    last: list[int]
    is_full: bool = False
    __post_init__ = derive


class ModelHistory(pydantic.BaseModel):
    last: list[int]
    is_full: bool = pydantic.Field(default=False, exclude=True)
    _derive = pydantic.model_validator(mode="after")(derive)


def show_every_kind_of_state(app, kind, value_of):
    """Show each entry before and after it is replaced, and when a callback receives it."""
    seen = json_topic(app, "seen")

    def newest(_, value):
        return value

    def table(name, **options):
        return app.Table(name, value_type=kind, default=lambda: value_of(0), **options)

    async def show(_, value):
        await seen.send(key="ann", value=shown(value))

    tables = [table("plain"), app.GlobalTable("global", value_type=kind)]
    windows = [
        table("tumbling", on_window_close=show).tumbling(60, grace=1),
        table("sliding").sliding(60, merge=newest, grace=1),
        table("session").session(600, merge=newest, grace=1),
    ]
    timers = app.Timers("timers", on_due=show, value_type=kind)

    def read(user):
        return [each.get(user) for each in tables] + [each[user].value() for each in windows]

    @app.agent(json_topic(app, "orders"))
    async def keep(stream):
        async for user, order in stream.items():
            await show(user, read(user))
            for each in (*tables, *windows):
                each[user] = value_of(order["n"])
            if order["n"] == 1:
                timers.set(user, T0_S + 30, value_of(1))
            await show(user, read(user))

    return [each._replace(key=b"ann") for each in orders(4)]


@program(
    "0.1.3",
    variants={
        "record": (RecordHistory,),
        "dataclass": (DataclassHistory,),
        "attrs": (AttrsHistory,),
        "msgspec": (StructHistory,),
        "pydantic": (ModelHistory,),
    },
)
def derived_fields(app, kind):
    def changed_after_construction(n):
        entry = kind(last=[])
        entry.last += range(n + 2)
        return entry

    return show_every_kind_of_state(app, kind, changed_after_construction)


@program(
    "0.1.2",
    variants={
        "texts": (list[uuid.UUID], lambda n: [str(uuid.UUID(int=n))]),
        "enum": (Status, lambda n: Status.PAID),
        "dataclass": (DataclassSum, DataclassSum),
    },
)
def declared_state(app, kind, value_of):
    return show_every_kind_of_state(app, kind, value_of)


@program("0.1.1")
def entries_unlike_their_type(app):
    return keep_last(
        app,
        {
            "per-day": (dict[dt.date, int], lambda n: {"2026-01-02": n}),
            "day": (dt.date, lambda n: "2026-01-02"),
            "list": (set, lambda n: [n]),
            "dicts": (list[RecordSum], lambda n: [{"cents": n}]),
            "fraction": (int, lambda n: n + 0.5),
        },
    )


@program("0.1.1", variants={"uuid": (uuid.UUID, uuid.UUID(int=7)), "enum": (Status, Status.PAID)})
def declared_set_members(app, kind, member):
    members, seen = app.SetTable("members", value_type=kind), json_topic(app, "seen")

    @app.agent(json_topic(app, "orders"))
    async def add(stream):
        async for user, _ in stream.items():
            members[user].add(member)
            await seen.send(key=user, value=shown([*members[user]]))

    return orders()


class ModelCustomer(pydantic.BaseModel):
    limit: Decimal
    status: Status


class StructCustomer(msgspec.Struct):
    limit: Decimal
    status: Status


@program("0.1.3", variants={"pydantic": (ModelCustomer,), "msgspec": (StructCustomer,)})
def followed_entries(app, kind):
    changes, seen = json_topic(app, "changes", value_type=kind), json_topic(app, "seen")
    latest = app.Table("latest").follow(changes)
    everywhere = app.GlobalTable("everywhere").follow(changes)
    versions = app.Table("versions", history=600).follow(changes)
    rates = app.Table("rates", value_type=dict[str, Decimal]).follow(json_topic(app, "rates"))

    @app.agent(latest.join(rates))
    async def show_pairs(stream):
        async for user, pair in stream.items():
            await seen.send(key=user, value=shown(pair))

    @app.agent(json_topic(app, "orders"))
    async def look_up(stream):
        async for user, _ in stream.items():
            found = latest[user], everywhere[user], versions[user].value()
            await seen.send(key=user, value=shown(found))

    return [
        record("changes", "ann", {"limit": "5.10", "status": "paid"}, 0),
        record("orders", "ann", 1, 1),
        record("rates", "ann", {"vat": "0.19"}, 2),
        record("orders", "ann", 2, 3),
    ]


@dataclasses.dataclass
class AttributesOnly:
    __dict_style_access__ = False
    cents: int = 0


@program("0.3.0")
def entries_without_dict_methods(app):
    totals = app.Table("totals", value_type=AttributesOnly, default=AttributesOnly)

    @app.agent(json_topic(app, "orders"), sink=[json_topic(app, "results")])
    async def add(stream):
        async for user, order in stream.items():
            totals[user] = AttributesOnly(totals[user].cents + order["cents"])
            yield [totals[user].cents, hasattr(totals[user], "__getitem__")]

    return orders()
