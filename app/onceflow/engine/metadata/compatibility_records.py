"""Reads from the offset backup topic which onceflow release an application last ran.

Since 0.3.0, workers store the release whose behaviour the application keeps. Earlier releases are
recognized by what their workers wrote when they took over partitions:

- 0.2.0: a worker record of revision 1.
- 0.1.3: a worker record of revision 0 with a list of tables, even if that is empty.
- 0.1.2: a worker record of revision 0 without that list.
- 0.1.1: only backups of offsets.
- 0.1.0: nothing, because it had no offset backup.

The key format has its own record, which 0.2.0 also reads and writes. It does not follow the
release, because keys must stay with their state.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import KeyFormatRecord, StoredRelease


class ReleaseSource(Enum):
    """Why an application has the behaviour of a release. The values are shown to users."""

    SETTING = "the compatibility setting selects it"
    STORED = "its workers have stored this choice"
    LAST_WORKER = "its last worker ran this release"
    NEW = "it has not run before"
    UNRECORDED = (
        "it has run without recording a release: on 0.1.0, on Faust, or with an offset backup "
        "topic that is gone"
    )
    NO_BACKUP = "it has no usable offset backup topic, which would show its last release"

    @property
    def is_assumption(self) -> bool:
        """Whether the application may in fact have run another release."""
        return self in (ReleaseSource.UNRECORDED, ReleaseSource.NO_BACKUP)


class ReleaseHistory(NamedTuple):
    """What Kafka shows about an application. ``key_format`` is None if it shows none."""

    release: str
    source: ReleaseSource
    key_format: KeyFormatRecord | None = None


class WorkerRelease(NamedTuple):
    """The release of a worker instance; None if the worker follows the stored release."""

    name: str
    incarnation: str
    release: str | None


def list_worker_releases(metadata: MetadataRecords) -> list[WorkerRelease]:
    """Return the workers in the order in which they last took over partitions."""
    return [
        WorkerRelease(
            name,
            at.incarnation,
            {0: "0.1.2" if at.tables is None else "0.1.3", 1: "0.2.0"}.get(at.revision),
        )
        for name, at in metadata.scan(kinds.WORKER).items()
    ]


def find_release_history(metadata: MetadataRecords) -> ReleaseHistory | None:
    """Return what the records of an offset backup topic show; None if no worker wrote any."""
    workers = list_worker_releases(metadata)
    if (stored := metadata.get(kinds.RELEASE)) is not None:
        release = stored.release
        source = ReleaseSource.UNRECORDED if stored.is_assumption else ReleaseSource.STORED
    elif workers:
        release, source = workers[-1].release, ReleaseSource.LAST_WORKER
    else:
        # A reset before the first start also backs up offsets, but without commit markers.
        positions = metadata.scan(kinds.POSITION).values()
        has_run = any(at.metadata and not at.metadata.startswith("unfinished ") for at in positions)
        release, source = "0.1.1" if has_run else None, ReleaseSource.LAST_WORKER
    if release is None:
        return None
    key_format = metadata.get(kinds.KEY_FORMAT) or KeyFormatRecord(
        is_quoted=release == "0.1.3", is_inherited=True
    )
    return ReleaseHistory(release, source, key_format)


def build_compatibility_records(
    release: str, source: ReleaseSource, key_format: KeyFormatRecord
) -> list[MetadataRecord]:
    """Return the records that store an application's behaviour, in the order to write them."""
    return [
        kinds.KEY_FORMAT.encode(None, key_format),
        kinds.RELEASE.encode(None, StoredRelease(release, source.is_assumption)),
    ]
