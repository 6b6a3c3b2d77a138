"""Table entries map back to the keys of their records, for any form of key."""

from __future__ import annotations

import operator

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.rescale.planning import SAME_AS_RECORD_KEY
from onceflow.operate.rescale.row_migration import select_record_key_converters
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor

TEXTS = ["ann", "3", "b'3'", 'b"it\'s"', "b'tis", 'a "quoted" name', '"', "ä", ""]


async def _nothing(*_):
    pass


def _plain(app):
    table = app.Table("seen", default=int)
    return table, lambda key: table.__setitem__(key, 1)


def _windows(app):
    table = app.Table("seen", default=int).tumbling(10)
    return table.table, lambda key: table.__setitem__(key, 1)


def _sets(app):
    table = app.SetTable("seen")
    return table, lambda key: table[key].add(1)


def _sessions(app):
    table = app.Table("seen", default=int).session(10, merge=operator.add)
    return table.table, lambda key: table.__setitem__(key, 1)


def _timers(app):
    table = onceflow.App.Timers(app, "seen", on_due=_nothing)
    return table, lambda key: table.set(key, at=1_000)


def logged(keys, values):
    """Return these records of a changelog."""
    stamps = [0] * len(keys)
    return RecordRun(Partition("log", 0), [*range(len(keys))], keys, values, stamps, None, 0, 0)


@pytest.mark.parametrize("kind", [_plain, _windows, _sets, _sessions, _timers])
@pytest.mark.parametrize("keys", [TEXTS, [text.encode() for text in TEXTS]], ids=["text", "bytes"])
async def test_a_row_belongs_to_the_record_with_its_key(kind, keys, tmp_path):
    app = make_app()
    table, write = kind(app)
    driver = TableDriver(app, tmp_path).open(0)
    with driver.record():
        for key in keys:
            write(key)
    changed = (await driver.commit())["seen", 0]
    names, values = ([*column] for column in zip(*changed, strict=True))
    run = logged(names, values)
    shape, has_bytes = create_row_decoder(table), isinstance(keys[0], bytes)
    rows = ChangelogRowAccessor(
        "seen",
        "log",
        shape,
        select_record_key_converters(shape, SAME_AS_RECORD_KEY, operator.not_, has_bytes=has_bytes),
    )
    inner = rows.extract_table_keys([*rows.collect_latest_values([run])[1]])
    found = next(iter(rows.forms.values()))(inner)
    assert {*found} == {key if has_bytes else key.encode() for key in keys}
    written = {
        key
        for part in rows.collect_latest_values([run])
        for key, row in part.items()
        if row is not None
    }
    gone = rows.build_records(0, [*written], [None] * len(written))
    after = rows.collect_latest_values([run, logged(gone.keys, gone.values)])
    assert {row for part in after for row in part.values()} == {None}
