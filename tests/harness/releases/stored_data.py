"""Data that earlier versions stored: archives of ``tests/integration/kept``, and their broker."""

from __future__ import annotations

from pathlib import Path

from harness.releases import archives
from harness.releases.versions import COMMITS
from onceflow.localkafka import LocalKafka

ARCHIVES = Path(__file__).parents[2] / "integration" / "kept"
MINUTES_MAX = str(2**31 - 1)
SETTINGS = {
    "offsets.retention.minutes": MINUTES_MAX,
    "transactional.id.expiration.ms": MINUTES_MAX,
    "log.cleaner.delete.retention.ms": str(2**62),
    "log.retention.ms": "-1",
}
"""An archive is older than Kafka's default retention of records, tombstones and inactive groups."""


def unpack(version, directory):
    """Unpack the files that a version stored; its broker's files go into ``kafka``.

    The archive of a release candidate is named after its version.
    """
    archives.unpack(ARCHIVES / f"{COMMITS.get(version, version)}.tar.xz", directory)


def archived_kafka(directory):
    """The broker of an unpacked archive, not yet started."""
    return LocalKafka(directory / "kafka", settings=SETTINGS)
