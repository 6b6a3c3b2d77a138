"""Input lines are read whole, for any chunking and encoding of their bytes."""

from __future__ import annotations

import io
import os
import sys
from random import Random

import pytest

from onceflow.errors import ConfigError
from onceflow.operate.records import input_line_reader
from onceflow.operate.records.input_line_reader import InputLine, read_line_batches

TEXT = '{"n": "Zoë"}\r\n\n  {"n": 2}\n\t\n{"n": "\U0001f600"}'
LINES = [
    *(InputLine(1, '{"n": "Zoë"}'), InputLine(3, '  {"n": 2}')),
    *(InputLine(4, "\t"), InputLine(5, '{"n": "\U0001f600"}')),
]
"""With the blanks that they have; empty ones are left out."""


class Trickle(io.RawIOBase):
    """Gives as many bytes as it likes at a time."""

    def __init__(self, content, random):
        self.content, self.random = content, random

    def read(self, size=-1):
        size = self.random.randint(1, 7)
        piece, self.content = self.content[:size], self.content[size:]
        return piece


def read(content, random):
    return [line for lines in read_line_batches(Trickle(content, random), "it") for line in lines]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_lines_are_the_same_in_every_encoding_and_chunking(encoding):
    for seed in range(20):
        assert read(TEXT.encode(encoding), Random(seed)) == LINES


def test_invalid_bytes_are_rejected_with_the_line():
    with pytest.raises(ConfigError, match="Line 2 of it is not valid UTF-8"):
        read(b"one\nZo\xeb is\n", Random(0))


def test_an_endless_line_is_rejected(monkeypatch):
    monkeypatch.setattr(input_line_reader, "_LINE_BYTES_MAX", 50)
    with pytest.raises(ConfigError, match="Line 2 of it is longer than 50"):
        read(b"one\n" + b"x" * 90, Random(0))


def test_a_long_line_is_not_copied_for_each_chunk():
    looked_at = 0

    def count(_, event, called):
        nonlocal looked_at
        if event == "c_call" and isinstance(called.__self__, str):
            looked_at += len(called.__self__)

    sys.setprofile(count)
    try:
        [[line]] = read_line_batches(io.BytesIO(b"x" * 1_000_000), "it")
    finally:
        sys.setprofile(None)
    assert len(line.text) == 1_000_000
    assert looked_at < 3_000_000


async def test_lines_from_a_pipe_are_delivered_as_they_arrive():
    reading, writing = os.pipe()
    os.write(writing, b"one\ntw")
    arrivals = input_line_reader.stream_line_batches(lambda: io.FileIO(reading), "it")
    assert await anext(arrivals) == [InputLine(1, "one")]
    os.write(writing, b"o\n\xff")
    assert await anext(arrivals) == [InputLine(2, "two")]
    os.close(writing)
    with pytest.raises(ConfigError, match="Line 3 of it is not valid UTF-8"):
        await anext(arrivals)
    await arrivals.aclose()


def test_any_bytes_are_lines_or_rejected():
    random = Random(1)
    marks = [b"", b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"]
    for _ in range(300):
        content = random.choice(marks) + random.randbytes(random.randint(0, 40))
        try:
            lines = read(content, random)
        except ConfigError:
            continue
        assert all(line.text and "\n" not in line.text for line in lines)
