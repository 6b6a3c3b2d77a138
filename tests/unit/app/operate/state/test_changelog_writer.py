"""The shared reader and writer of changelog rows, and the failures of their temporary file."""

import tempfile
from dataclasses import replace
from io import BytesIO

import pytest

from harness.commands.in_memory import MemoryToolWriter, RestartableApp, read_table_entries, topic
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import JoinBufferDecoder, RowFilter
from onceflow.errors import StorageFailed
from onceflow.kafka import changelog_reader
from onceflow.operate.rescale.row_migration import PLAIN_KEY_FORMS, RowPartitionMover
from onceflow.operate.state import changelog_writer, scratch_store
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.state.join_buffer_codec import unpack_buffered_records
from onceflow.testing.memory_clients import MemoryReader


@pytest.fixture(autouse=True)
def spill_everything(monkeypatch):
    monkeypatch.setattr(scratch_store, "_MEMORY_BYTES", 1)


def declare(app):
    counts, members = app.Table("counts", default=int), app.SetTable("members")
    windows = app.Table("windows", default=int).tumbling(10, expires=1000)

    @app.agent(topic(app, "words"))
    async def count(words):
        async for word in words:
            counts[word] += 1
            windows[word] += 1
            members["all"].add(word)


def open_tables(world):
    world.monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(world.log, at)
    )
    world.log.on_change = lambda: None
    sources = get_runtime(world.make_app()).state_registry.list_state_sources()
    return {each.name: ChangelogRowAccessor.for_source(each) for each in sources}


@pytest.mark.parametrize("name", ["counts", "windows", "members"])
async def test_an_interrupted_replace_can_be_repeated(name, tmp_path, monkeypatch):
    monkeypatch.setattr(changelog_writer, "TRANSACTION_ROWS_MAX", 2)
    world = RestartableApp(tmp_path, monkeypatch, declare)
    await world.live(*(("words", word, 1) for word in "abc"))
    table, before = open_tables(world)[name], read_table_entries(world, name, RowFilter())
    sizes = []

    def commit(records):
        MemoryToolWriter(world.log).write(records)
        sizes.extend(len(each.keys) for each in records)
        if len(sizes) == 3:
            raise InterruptedError

    with ScratchStore() as scratch:
        saved, writer = table.load_partition(None, 0, scratch), ChangelogRowWriter(table, commit)
        await world.live(*(("words", word, 2) for word in "cdef"))
        open_tables(world)
        with pytest.raises(InterruptedError):
            writer.replace(None, 0, saved.iter_batches(), scratch)
        assert writer.replace(None, 0, saved.iter_batches(), scratch).deleted == 1
    assert read_table_entries(world, name, RowFilter()) == before
    assert (len(before), max(sizes)) == (3, 2)


async def test_only_a_rescale_strips_timer_names_from_a_join_buffer(tmp_path, monkeypatch):
    def join(app):
        @app.agent(app.join(topic(app, "l"), topic(app, "r"), within=(0, 60), how="left", name="j"))
        async def read(pairs):
            async for _ in pairs:
                pass

    def have_timers(batches):
        return [
            bool(timer)
            for batch in batches
            for key, row in zip(batch.keys, batch.values, strict=True)
            if key not in table.get_metadata_keys()
            for _, timer, _ in unpack_buffered_records(row)
        ]

    world = RestartableApp(tmp_path, monkeypatch, join)
    await world.live(("l", 1, 1))
    [table] = [e for e in open_tables(world).values() if isinstance(e.shape, JoinBufferDecoder)]
    assert have_timers(table.iter_changes(None, 0)) == [True]
    mover = RowPartitionMover(None, replace(table, forms=PLAIN_KEY_FORMS), "json", 1, 7)
    [copies] = mover.iter_copy_batches(0, None)
    assert have_timers(copies.written) == [False]


def test_spills_leave_no_file_behind_for_a_killed_command(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with ScratchStore() as scratch:
        rows = scratch.create_rows()
        rows.update([b"a"], [b"1"])
        assert (rows.measure_bytes(), rows.count(), [*tmp_path.iterdir()]) == (0, 1, [])


def test_a_full_disk_is_reported(monkeypatch):
    class FullFile(BytesIO):
        def flush(self):
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: FullFile())
    with ScratchStore() as scratch, pytest.raises(StorageFailed, match=r"No space.*TMPDIR"):
        scratch.create_rows().update([b"a"], [b"1"])


@pytest.mark.parametrize("at", [0, 8, -1])
def test_a_damaged_spill_is_reported(at, monkeypatch):
    file = BytesIO()
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: file)
    with ScratchStore() as scratch:
        rows = scratch.create_rows()
        rows.update([b"a"], [b"1"])
        file.getbuffer()[at] -= 1
        with pytest.raises(StorageFailed, match="checksum"):
            rows.count()
