"""Encodes a whole input before any of its records is used, so that a mistake has no effect.

A command that stopped halfway would send the first records twice when it is run again. The encoded
records wait in a temporary file, because a pipe can be read only once and a file may change.
A terminal, or any input with ``--stream``, is used as it arrives instead.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from io import FileIO
from stat import S_ISREG
from typing import IO, Final, NamedTuple

import msgspec

from onceflow.errors import ConfigError
from onceflow.operate.records.input_line_encoder import EncodedLineRecord
from onceflow.operate.records.input_line_reader import InputLine
from onceflow.operate.records.input_splitting import InputLayout, open_input, split_input

_SILENT_WAIT_S: Final = 5.0
"""How long a pipe may stay open before the user is told what the command waits for."""

_DECODE_BATCH: Final = msgspec.json.Decoder(list[EncodedLineRecord]).decode

type RecordBatches = AsyncIterator[list[EncodedLineRecord]]
type _EncodeLine = Callable[[InputLine], Awaitable[EncodedLineRecord]]


class RecordInput(NamedTuple):
    """A file, or standard input if ``file`` is None. ``report`` shows a message to the user."""

    file: str | None
    topic: str
    is_streamed: bool
    report: Callable[[str], None]

    @property
    def name(self) -> str:
        return self.file or "The input"


@asynccontextmanager
async def open_checked_records(
    given: RecordInput, layout: InputLayout, encode: _EncodeLine
) -> AsyncGenerator[RecordBatches]:
    """Give the records of an input in batches. Entering raises `ConfigError` for a bad one."""
    try:
        source = open_input(given.file)
    except OSError as error:
        raise ConfigError(
            f"{given.name} cannot be read: {error.strerror}. Check the path and its permissions."
        ) from error
    if source.isatty() or given.is_streamed:
        if source.isatty():
            given.report(f"Type records for {given.topic}, one per line. Press Ctrl-D to finish.")
        failure = f"{given.name} was processed only up to an error"
        async with aclosing(_encode_batches(source, layout, encode, failure)) as batches:
            yield batches
        return
    failure = f"{given.name} was rejected, and no records were processed"
    with tempfile.TemporaryFile(prefix="onceflow-") as spool:
        notice = asyncio.get_running_loop().call_later(
            _SILENT_WAIT_S,
            given.report,
            "Checking the whole input first. If it never ends, as with tail -f, use --stream.",
        )
        try:
            async with aclosing(_encode_batches(source, layout, encode, failure)) as batches:
                await _write_spool(batches, spool, failure)
        finally:
            notice.cancel()
        async with aclosing(_read_spool(spool)) as batches:
            yield batches


async def _write_spool(batches: RecordBatches, spool: IO[bytes], failure: str) -> None:
    directory = tempfile.gettempdir()
    room_bytes = shutil.disk_usage(directory).free // 2  # An endless pipe must not fill the disk.
    async for batch in batches:
        content = msgspec.json.encode(batch) + b"\n"
        if spool.tell() + len(content) > room_bytes:
            raise ConfigError(
                f"{failure}. Its records need more than half of the free space in {directory}. Set "
                "TMPDIR to a larger directory, or add --stream to process records as they arrive."
            )
        spool.write(content)


async def _read_spool(spool: IO[bytes]) -> AsyncGenerator[list[EncodedLineRecord]]:
    spool.seek(0)
    for content in spool:
        yield _DECODE_BATCH(content)


async def _encode_batches(
    source: FileIO, layout: InputLayout, encode: _EncodeLine, failure: str
) -> AsyncGenerator[list[EncodedLineRecord]]:
    """Yield the records up to the first error, and then raise it, prefixed with ``failure``."""
    records: list[EncodedLineRecord] = []
    try:
        async with aclosing(_read_batches(source, layout)) as batches:
            async for lines in batches:
                for line in lines:
                    records.append(await encode(line))  # noqa: PERF401 - an error keeps them
                yield records
                records = []
    except (ConfigError, OSError) as error:
        if records:
            yield records
        raise ConfigError(f"{failure}. {error}") from error


async def _read_batches(source: FileIO, layout: InputLayout) -> AsyncGenerator[list[InputLine]]:
    """Split and close ``source``. A pipe or terminal may block, so a thread reads it."""
    if S_ISREG(os.fstat(source.fileno()).st_mode):
        with source:
            for lines in split_input(source.read, layout):
                yield lines
                await asyncio.sleep(0)  # Lets Ctrl-C cancel the task.
        return
    loop = asyncio.get_running_loop()
    arrived: asyncio.Queue[list[InputLine] | Exception | None] = asyncio.Queue()
    is_taken = threading.Semaphore(0)

    def hand_over(each: list[InputLine] | Exception | None) -> None:
        with suppress(RuntimeError):  # The loop is closed if the command has ended.
            loop.call_soon_threadsafe(arrived.put_nowait, each)

    def read_in_thread() -> None:
        try:
            with source:
                for lines in split_input(source.read, layout):
                    hand_over(lines)
                    is_taken.acquire()
        except Exception as error:  # noqa: BLE001 - raised on the event loop
            hand_over(error)
        else:
            hand_over(None)

    # A non-daemon thread would keep the process alive while it waits for input.
    threading.Thread(target=read_in_thread, name="onceflow-lines", daemon=True).start()
    while (lines := await arrived.get()) is not None:
        if isinstance(lines, Exception):
            raise lines
        is_taken.release()
        yield lines
