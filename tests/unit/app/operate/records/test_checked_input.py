"""A command gets no record of a bad input, unless the input is typed or streamed."""

from __future__ import annotations

import asyncio
import os
from io import FileIO
from types import SimpleNamespace

import pytest

from onceflow.errors import ConfigError
from onceflow.operate.records import checked_input
from onceflow.operate.records.checked_input import RecordInput, open_checked_records
from onceflow.operate.records.input_line_encoder import LineFormat, LineToRecordEncoder
from onceflow.operate.records.input_line_reader import KeyTimeExtractor
from onceflow.operate.records.input_splitting import open_input


def open_descriptor(descriptor, *, is_streamed=False, report=print):
    encoder = LineToRecordEncoder(None, "orders", LineFormat(KeyTimeExtractor()))
    given = RecordInput(f"/dev/fd/{descriptor}", "orders", is_streamed, report)
    return open_checked_records(given, encoder.layout, encoder.encode_line)


@pytest.fixture
def pipe():
    reading, writing = os.pipe()
    with FileIO(reading), FileIO(writing, "w") as writer:
        yield reading, writer


async def test_a_streamed_pipe_gives_records_as_they_arrive(pipe):
    reading, writer = pipe
    writer.write(b"one\ntw")
    async with open_descriptor(reading, is_streamed=True) as batches:
        assert [each.value for each in await anext(batches)] == [b"one"]
        writer.write(b"o\n\xff")
        assert [each.value for each in await anext(batches)] == [b"two"]
        with pytest.raises(ConfigError, match=r"only up to an error\. Line 3 is not valid UTF-8"):
            await anext(batches)


def test_an_inherited_pipe_without_data_is_waited_for(pipe, monkeypatch):
    """A read that does not block would pass for the end of the input."""
    reading, _ = pipe
    os.set_blocking(reading, False)
    inherited = os.dup(reading)
    monkeypatch.setattr(os, "dup", lambda _: inherited)
    with open_input(None) as source:
        assert os.get_blocking(source.fileno())


async def test_a_terminal_gives_each_record_when_it_is_complete():
    keyboard, terminal = os.openpty()
    said = []
    with FileIO(terminal), FileIO(keyboard, "w") as keys:
        async with open_descriptor(terminal, report=said.append) as batches:
            for typed, value in ((b"1\n", b"1"), (b'{\n"a": 1\n}\n', b'{"a":1}')):
                keys.write(typed)
                assert [each.value for each in await anext(batches)] == [value]
            keys.write(b"\x04")
            assert await anext(batches, None) is None
    assert "Ctrl-D" in said[0]


async def test_an_open_pipe_is_explained_and_checked_to_its_end(pipe, monkeypatch):
    monkeypatch.setattr(checked_input, "_SILENT_WAIT_S", 0)
    reading, writer = pipe
    said = asyncio.Queue()
    writer.write(b"{}\n")
    opening = asyncio.create_task(open_descriptor(reading, report=said.put_nowait).__aenter__())
    assert "--stream" in await said.get()
    writer.write(b'{"a": ')
    writer.close()
    with pytest.raises(ConfigError, match=r"no records were processed\. Line 2 is not valid JSON"):
        await opening


async def test_an_endless_pipe_does_not_fill_the_disk(pipe, monkeypatch):
    monkeypatch.setattr(checked_input.shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    reading, writer = pipe
    writer.write(b"{}\n" * 100)
    with pytest.raises(ConfigError, match=r"free space.*TMPDIR.*--stream"):
        await open_descriptor(reading).__aenter__()
