"""What a measured run records about each of its steps.

A step is a test, the import of a test file, or the set-up of a fixture that tests share.
"""

from __future__ import annotations

import zlib
from pathlib import Path

import msgspec

HITS_VARIABLE = "SUITE_SPLIT_HITS"
"""Names the file that has a byte for each probe. Each pytest process makes a copy of its own."""


class Step(msgspec.Struct):
    name: str
    needs: list[str] = []
    """For a test, the steps that must run before it."""
    cpu_s: float = 0.0
    elapsed_s: float = 0.0
    hits: bytes = b""
    """A compressed bit set."""

    @property
    def probes(self) -> int:
        return int.from_bytes(zlib.decompress(self.hits), "little") if self.hits else 0


def read_steps(directory: Path) -> list[Step]:
    decoder = msgspec.json.Decoder(Step)
    files = sorted(directory.glob("*.jsonl"))
    return [step for file in files for step in decoder.decode_lines(file.read_bytes())]
