"""The file in a store's directory that describes the last changelog record of each table.

A killed worker loses the writes that RocksDB had not flushed, including their changelog offsets.
This file is overwritten after every commit, so it still shows what the changelog must contain. It
is not synced: an outdated or unreadable file only gives less evidence.

The first line is JSON, and the second is its CRC-32. A torn write or a flipped bit can leave valid
JSON, which would make a complete changelog look truncated.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from onceflow.decisions.changelog_loss import ChangelogCheckpoint, ChangelogCopy

FILE_NAME: Final = "changelog-checkpoints.json"


class StoreCheckpoints(msgspec.Struct):
    """The checkpoint of each table, and the last worker instance that ran the store's task."""

    tables: dict[str, ChangelogCheckpoint] = {}
    owner: str = ""

    def describe_copy(self, table: str, position: int, topic_id: str) -> ChangelogCopy:
        """Describe a table that is at ``position`` of the changelog with this topic id."""
        checkpoint = self.tables.get(table)
        if checkpoint is None or checkpoint.topic_id != topic_id:
            return ChangelogCopy(position)
        return ChangelogCopy(position, checkpoint.generation, checkpoint)


def read_checkpoints(directory: Path) -> StoreCheckpoints:
    try:
        line, checksum, *_ = (directory / FILE_NAME).read_bytes().split(b"\n")
        if int(checksum) != crc32(line):
            return StoreCheckpoints()
        return msgspec.json.decode(line, type=StoreCheckpoints)
    except OSError, ValueError, msgspec.DecodeError:
        return StoreCheckpoints()


def write_checkpoints(directory: Path, checkpoints: StoreCheckpoints) -> None:
    """Overwrite the file's start with a single write, which a kill cannot leave empty."""
    line = msgspec.json.encode(checkpoints)
    with suppress(OSError):  # RocksDB reports a failing disk.
        file = os.open(directory / FILE_NAME, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            os.write(file, b"%b\n%d\n" % (line, crc32(line)))
        finally:
            os.close(file)
