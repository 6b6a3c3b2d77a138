"""The agent of `bench.apps.record`, beside one that is broken as ``BENCH_BROKEN`` says."""

from __future__ import annotations

import asyncio
import os

from bench.apps.record import app

CLICKS_PER_S = 200


async def raise_attribute_error(click):
    """Fail as for a typing error: no retry helps."""
    return click.user


async def write_and_raise(click):
    """Fail after a write and a send, which have to be undone."""
    app.tables["clicked"][str(click)] += 1
    await copies.send(value=click)
    return click.user


async def write_wait_and_raise(click):
    """Fail after a write and a wait, so that each attempt is aborted."""
    app.tables["clicked"][str(click)] += 1
    await asyncio.sleep(0)
    return click.user


async def raise_os_error(click):
    """Fail as where a service is away."""
    raise OSError(f"no route to the service for {click}")


async def hang(click):
    """Wait for an answer that never comes."""
    await asyncio.sleep(3_600)
    return click


BROKEN = {
    "typing-error": raise_attribute_error,
    "after-a-write": write_and_raise,
    "after-a-wait": write_wait_and_raise,
    "away": raise_os_error,
    "hangs": hang,
}

if os.environ["BENCH_BROKEN"]:
    clicks = app.topic(f"{os.environ['BENCH_GROUP']}-clicks", value_serializer="json", partitions=4)
    copies = app.topic(f"{os.environ['BENCH_GROUP']}-copies", value_serializer="json", partitions=4)
    answer = BROKEN[os.environ["BENCH_BROKEN"]]
    if answer in (write_and_raise, write_wait_and_raise):
        app.Table("clicked", default=int, partitions=4)

    @app.timer(0.1)
    async def feed():
        """Send clicks for as long as the worker runs."""
        for number in range(CLICKS_PER_S // 10):
            await clicks.send(key=str(number), value=number)

    @app.agent(clicks)
    async def broken(stream):
        """Fail on each click."""
        async for click in stream:
            await answer(click)
