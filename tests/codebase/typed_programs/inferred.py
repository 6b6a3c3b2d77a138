"""A correct program, in which every inferred type is asserted. It is only type-checked."""

from __future__ import annotations

from datetime import timedelta
from operator import add
from typing import Any, assert_type

import faust

import onceflow
from onceflow import Found, Pairs, Stream, Table, Topic, WindowWrapper


class Trip(faust.Record):
    driver: str
    metres: int
    note: str | None = None


app = onceflow.App("taxi", on_error="skip", topic_partitions=2, record_timeout_s=5)
trips = assert_type(app.topic("trips", key_type=str, value_type=Trip), Topic[str, Trip])
tips = app.topic("tips", key_type=str, value_type=int, retention=timedelta(days=1))
driven = assert_type(app.Table("driven", key_type=str, default=int), Table[str, int])
last = app.Table("last", key_type=str, value_type=Trip)
annotated: Table[str, list[int]] = app.Table("annotated", default=list)
assert_type(app.GlobalTable("fares", default=float), onceflow.GlobalTable[Any, float])
assert_type(Trip.loads(b"{}").derive(metres=1), Trip)
hashable = {Trip("ann", 1)}


async def on_close(key: tuple[str, tuple[float, float]], metres: int) -> None:
    await tips.send(key=key[0], value=metres)


async def on_due(driver: str, trip: Trip) -> None:
    await trips.send(key=driver, value=trip)


hourly = app.Table("hourly", default=int, on_window_close=on_close).tumbling(3600, grace=10)
assert_type(hourly, WindowWrapper[str, int])
assert_type(driven.session(60, merge=add), WindowWrapper[str, int])
assert_type(driven.session(60, merge=add)["ann"].close(), bool)
assert_type(app.Table("open", ttl=timedelta(days=1), on_expire=on_due), Table[str, Trip])
timers = assert_type(app.Timers("timers", on_due=on_due, clock="wall"), onceflow.Timers[str, Trip])
past = app.Table("past", key_type=str, value_type=int, history=60).follow(tips)
assert_type(past["ann"], onceflow.KeyVersions[int])
zones = app.SetTable("zones", key_type=str, value_type=int)

assert_type(app.join(trips, tips, within=(0, 9)), Pairs[str, tuple[Trip, int]])
assert_type(app.join(trips, tips, within=(0, 9), how="left"), Pairs[str, tuple[Trip, int | None]])
assert_type(app.join(trips, tips, within=(0, 9), how="right"), Pairs[str, tuple[Trip | None, int]])
assert_type(app.group_by(trips, lambda trip: trip.driver, name="driver"), Topic[Any, Trip])


@app.agent(trips, on_error="retry", name="count")
async def count(stream: Stream[Trip]) -> None:
    async for trip in stream.filter(lambda trip: trip.metres > 0).group_by(Trip.driver):
        assert_type(trip, Trip)
        driven[trip.driver] += trip.metres
        hourly[trip.driver] += trip.metres
        assert_type(hourly[trip.driver].value(), int)
        zones[trip.driver].add(7)
    async for event in stream.events():
        timers.set(event.key, event.timestamp + 60, assert_type(event.value, Trip))
    async for key, trip in stream.items():
        assert_type(key, Any)
        assert_type(trip, Trip)
    async for some in stream.take(10, within=1):
        assert_type(some[0], Trip)
    async for trip in stream.deduplicate(key=lambda trip: trip.driver, within=60):
        assert_type(trip, Trip)


@app.agent(last.join(driven, how="left"))
async def read_join(stream: Stream[tuple[Trip, int | None] | None]) -> None:
    async for pair in stream:
        print(pair)


@app.agent(trips)
async def annotated_for_faust(stream: faust.StreamT[Trip]) -> None:
    async for trip in stream:
        await tips.send(key=trip.driver, value=None)


assert_type(count, onceflow.Agent)


async def query() -> None:
    assert_type(await driven.lookup("ann", read="strong"), Found[int])
    assert_type(await hourly.lookup("ann", window=0), Found[int])


# Declarations without types accept everything.
untyped = assert_type(app.Table("untyped"), Table[Any, Any])
assert_type(app.Table("lists", default=list), Table[Any, Any])
assert_type(app.Table("tuples", default=tuple), Table[Any, Any])
assert_type(app.topic("json", value_serializer="json"), Topic[Any, Any])


def read_channel(channel: faust.ChannelT[int]) -> None:
    @app.agent(channel)
    async def in_memory(stream: Stream[int]) -> None: ...

    assert_type(in_memory, onceflow.Agent)


@app.agent("by-name")
async def without_types(stream: Stream) -> None:
    async for key, value in stream.items():
        untyped[key] = untyped.get(key) + value["anything"]
