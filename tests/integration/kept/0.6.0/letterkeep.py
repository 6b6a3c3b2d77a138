"""Three versions of a program with dead letters. Each upgrade rebuilds ``totals``."""

import os

import onceflow

VERSION = int(os.environ["VERSION"])
FAILING = os.environ.get("FAILING", "").split()
PREVIOUS = {2: "keep-letters", 3: "keep-letters-v2"}.get(VERSION)
app = onceflow.App(
    "keep-letters",
    version=VERSION,
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    web_enabled=False,
    **({"upgrade_from": PREVIOUS, "rebuild": ["totals"]} if PREVIOUS else {}),
)
sales = app.topic(pattern="sales$", key_type=str, value_serializer="json", idle_after=10**9)
sold, weekly = (
    app.topic(name, key_type=str, value_serializer="json") for name in ("sold", "weekly")
)


async def close(key, total):
    await weekly.send(key=key[0], value=[key[0], int(key[1][0]), total])


totals = app.Table("totals", default=int)
weeks = app.Table("weeks", default=int, on_window_close=close)
weeks = weeks.tumbling("week", zone="Europe/Berlin", offset=6 * 3600, grace=30 * 86400)


@app.agent(sales, name="sell", on_error="dead_letter")
async def sell(stream):
    async for user, n in stream.items():
        if str(n) in FAILING:
            raise ValueError("a fault of this deployment")
        totals[user] += n
        weeks[user] += n
        await sold.send(key=user, value=[VERSION, n, totals[user]])
