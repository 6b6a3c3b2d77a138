"""One stage of the orders application in Quix Streams, exactly-once.

    python quix_orders_program.py BROKER IN OUT GROUP COMMIT_S STATE STAGE

It runs in Quix Streams' own virtual environment.
"""

from __future__ import annotations

import sys

from quixstreams import Application
from quixstreams.dataframe.windows import Count, Sum
from quixstreams.models import JSONSerializer


class PairValue(JSONSerializer):
    """Serializes the value of a (key, value) pair."""

    def __call__(self, value, ctx):
        return super().__call__(value[1], ctx)


def add_to_total(order, state):
    before = state.get("total", {"orders": 0, "cents": 0})
    total = {"orders": before["orders"] + 1, "cents": before["cents"] + order["cents"]}
    state.set("total", total)
    return total


def keyed_by_window(windows):
    """Return the final value of each window, with the key of its result."""
    return windows.final(closing_strategy="partition").apply(
        lambda window, key, *_: (f"{key}@{window['start']}", window["value"]), metadata=True
    )


def totals(read):
    return read("orders").apply(
        lambda order, state: (order["customer"], add_to_total(order, state)), stateful=True
    )


def sales(read):
    windows = read("orders").group_by("product").tumbling_window(60_000, grace_ms=120_000)
    return keyed_by_window(windows.agg(value=Sum("cents")))


def visits(read):
    return keyed_by_window(read("orders").session_window(30_000, grace_ms=5_000).agg(value=Count()))


def paid(read):
    pairs = read("orders").join_interval(
        read("payments"), on_merge=lambda *pair: pair, grace_ms=120_000, forward_ms=5_000
    )
    matches = pairs.filter(lambda pair: pair[0]["order"] == pair[1]["order"])
    return matches.apply(lambda pair: (pair[0]["order"], pair[1]["cents"]))


STAGES = {"totals": totals, "sales": sales, "visits": visits, "paid": paid}
"""Each function returns a stream of (key, value) pairs."""


def main(broker, source, output, group, commit_s, state, stage):
    """Run one stage until the process is ended."""
    app = Application(
        broker,
        consumer_group=group,
        state_dir=state,
        commit_interval=float(commit_s),
        consumer_poll_timeout=float(commit_s),  # The default delays the last commit by a second.
        processing_guarantee="exactly-once",
        auto_offset_reset="earliest",
        loglevel="WARNING",
    )

    def read(name):
        return app.dataframe(app.topic(f"{source}-{name}", key_deserializer="str"))

    topic = app.topic(f"{output}-{stage}", key_serializer="str", value_serializer=PairValue())
    STAGES[stage](read).to_topic(topic, key=lambda pair: pair[0])
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
