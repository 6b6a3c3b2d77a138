"""Data that earlier versions stored: archives of ``tests/integration/kept``, and their broker."""

from __future__ import annotations

from pathlib import Path

from harness.releases import archives
from onceflow.localkafka import LocalKafka

ARCHIVES = Path(__file__).parents[2] / "integration" / "kept"
MINUTES_MAX = str(2**31 - 1)
SETTINGS = {
    "offsets.retention.minutes": MINUTES_MAX,
    "transactional.id.expiration.ms": MINUTES_MAX,
    "log.cleaner.delete.retention.ms": str(2**62),
}
"""An archive is older than what Kafka keeps of a group that stands still, and of deleted rows."""


def unpack(version, directory):
    """Put the files that a version stored into a directory, with those of its broker in kafka."""
    archives.unpack(ARCHIVES / f"{version}.tar.xz", directory)


def kept_kafka(directory):
    """The broker of an unpacked archive, not yet started."""
    return LocalKafka(directory / "kafka", settings=SETTINGS)
