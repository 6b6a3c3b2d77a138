"""Counts the events of each id in Quix Streams, exactly once and with a state TTL.

python quix_ttl_program.py BROKER IN GROUP COMMIT_MS TTL_MS
"""

from __future__ import annotations

import sys
from datetime import timedelta

from quixstreams import Application, State


def main(broker: str, source: str, group: str, commit_ms: str, ttl_ms: str) -> None:
    """Read the entry of each id, and then write it. State is scoped to the record's key."""
    app = Application(
        broker_address=broker,
        consumer_group=group,
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        commit_interval=int(commit_ms) / 1000,
        state_dir="state",
        loglevel="WARNING",
    )
    ttl = timedelta(milliseconds=int(ttl_ms))

    def count(_event: object, state: State) -> None:
        state.set("n", state.get("n", 0) + 1, ttl=ttl)

    events = app.dataframe(app.topic(source, key_deserializer="bytes", value_deserializer="json"))
    events.update(count, stateful=True)
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
