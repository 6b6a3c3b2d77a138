"""What ``onceflow state`` shows of each kind of table, over a log in memory."""

from __future__ import annotations

import operator

import onceflow
from harness.commands.in_memory import RestartableApp, read_table_entries, topic
from onceflow.engine.tables.row_decoders import RowFilter, iter_key_encodings
from onceflow.serialization.tables.key_prefixes import prefix_encodings


def tables(app):
    """Declare a table of each kind that has windows, and write all of them."""
    clicks = topic(app, "clicks")
    tumbling = app.Table("tumbling", default=int).tumbling(10, grace=1000)
    sliding = app.Table("sliding", default=int).sliding(10, merge=operator.add, grace=1000)
    sessions = app.Table("sessions", default=int).session(10, merge=operator.add, grace=1000)
    app.Table("history", history=1000).follow(clicks)
    columns = app.windowed_aggregate("columns", onceflow.Windows(10, grace=1000))
    of_sessions = app.windowed_aggregate("columns-of-sessions", onceflow.Sessions(10, grace=1000))

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            for table in (tumbling, sliding, sessions):
                table[event.key] += 1

    @app.agent(clicks)
    async def add(stream):
        async for batch in stream.batches():
            columns.update(batch)
            of_sessions.update(batch)


STARTS = {
    "tumbling": {1009_950: [1000], 1010_000: [1010]},
    "sliding": {1009_999: [1000], 1010_000: [1010]},
    "columns": {1009_999: [1000], 1010_000: [1010]},
    "history": {1009_999: [1000], 1010_000: [1010]},
    "sessions": {1000_000: [1000], 1020_000: [1000], 1020_001: []},
    "columns-of-sessions": {1000_000: [1000], 1020_000: [1000], 1020_001: []},
}
"""By table the moments, and when the windows began that have them."""


async def test_a_timestamp_selects_the_window_that_contains_it(tmp_path, monkeypatch):
    world = RestartableApp(tmp_path, monkeypatch, tables)
    await world.live(("clicks", 1, 1000), ("clicks", 2, 1010))
    for name, starts in STARTS.items():
        for at_ms, wanted in starts.items():
            rows = read_table_entries(world, name, RowFilter(timestamp_ms=at_ms))
            assert [row.window.start_ms // 1000 for row in rows] == wanted, (name, at_ms)


def join(app):
    """Join two topics; nobody reads the pairs."""
    app.join(topic(app, "left"), topic(app, "right"), within=(-5, 10))


async def test_buffered_join_records_are_found_by_key(tmp_path, monkeypatch):
    world = RestartableApp(tmp_path, monkeypatch, join)
    await world.live(("left", {"n": 1}, 1000), ("right", 2, 2000))
    found = read_table_entries(
        world, "left-right", RowFilter(keys=frozenset(iter_key_encodings("a")))
    )
    assert [row[1:] for row in found] == [
        ("a", (995_000, 1_010_000), {"left": {"n": 1}}),
        ("a", (1_990_000, 2_005_000), {"right": 2}),
    ]
    assert read_table_entries(world, "left-right", RowFilter(prefixes=prefix_encodings("b"))) == []
    assert len(read_table_entries(world, "left-right", RowFilter(timestamp_ms=2_005_000))) == 1
