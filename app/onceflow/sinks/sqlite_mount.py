"""Refuses a SQLite file on a network file system, from the mount table of Linux."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from onceflow.errors import ConfigError

_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_NETWORK_TYPES: Final = (
    r"nfs4?|cifs|smb3|afs|ceph|lustre|gpfs|beegfs"
    r"|fuse\.(?:sshfs|glusterfs|ceph-fuse|juicefs|s3fs|gcsfuse|rclone)"
)


def check_mount(file: Path) -> None:
    """Raise `ConfigError` if the file is, or would be created, on a network file system."""
    target = file.resolve()
    try:
        mounts = _MOUNT_TABLE.read_text("utf-8", "replace")
        device = (target if target.exists() else target.parent).stat().st_dev
    except OSError:
        return  # Other systems have no such table, and opening the file reports a bad path.
    line = rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - ({_NETWORK_TYPES}) "
    if (found := re.search(line, mounts, re.MULTILINE)) is not None:
        raise ConfigError(
            f"The SQLite file {file} is on a network file system ({found[1]}), where SQLite's "
            "write-ahead log can corrupt it. No rows were written. Stop the workers, and move the "
            "file and any -wal file beside it to a local disk. See "
            "'onceflow docs sinks-sqlite#requirements'."
        )
