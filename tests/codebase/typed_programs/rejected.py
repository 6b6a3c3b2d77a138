"""A program with one mistake on each marked line. It is only type-checked."""

from __future__ import annotations

import faust

import onceflow


class Trip(faust.Record):
    driver: str
    metres: int


app = onceflow.App("taxi")
trips = app.topic("trips", key_type=str, value_type=Trip)
tips = app.topic("tips", key_type=str, value_type=int)
driven = app.Table("driven", key_type=str, default=int)
hourly = app.Table("hourly", key_type=str, default=int).tumbling(3600)


async def on_due(driver: str, metres: int) -> None: ...
async def read_numbers(stream: onceflow.Stream[int]) -> None: ...
async def read_matches(stream: onceflow.Stream[tuple[Trip, int]]) -> None: ...


async def wrong_keys_and_values() -> None:
    driven["ann"] = "far"  # rejected
    driven[7] = 1  # rejected
    hourly["ann"] += "far"  # rejected
    await driven.lookup(7)  # rejected
    await trips.send(key="ann", value=7)  # rejected
    await tips.send_batch(["much"])  # rejected
    app.Timers("timers", on_due=on_due).set("ann", 0, "far")  # rejected
    app.SetTable("zones", value_type=int)["ann"].add("north")  # rejected
    app.agent(trips)(read_numbers)  # rejected
    app.agent(app.join(trips, tips, within=(0, 9), how="left"))(read_matches)  # rejected
    Trip(driver="ann", metres="far")  # rejected


async def wrong_modes() -> None:
    onceflow.App("taxi", on_error="ignore")  # rejected
    app.agent(trips, on_error="ignore")  # rejected
    app.join(trips, tips, within=(0, 9), how="cross")  # rejected
    app.Timers("timers", on_due=on_due, clock="system")  # rejected
    app.Table("open", ttl=60, ttl_clock="system")  # rejected
    app.Table("open", ttl="7 days")  # rejected
    await driven.lookup("ann", read="latest")  # rejected
    await tips.send(value=1, delivery="twice")  # rejected


def wrong_names() -> None:
    onceflow.App("taxi", retries_maximum=1)  # rejected
    onceflow.App("taxi", topic_partition=1)  # rejected
    app.topic("trips", valuetype=Trip)  # rejected
    app.Table("driven", partition=1)  # rejected
    app.agent(trips, sinks=[tips])  # rejected
    Trip(driver="ann", metres=1, meters=1)  # rejected
