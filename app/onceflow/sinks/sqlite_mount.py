"""Detects a SQLite file on a network file system, from the mount table of Linux."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import Diagnostic
from onceflow.sinks.advice import describe_target

_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_NETWORK_TYPES: Final = (
    r"nfs4?|cifs|smb3|afs|ceph|lustre|gpfs|beegfs"
    r"|fuse\.(?:sshfs|glusterfs|ceph-fuse|juicefs|s3fs|gcsfuse|rclone)"
)


def check_mount(file: Path) -> Diagnostic | None:
    """Return advice if the file's device is a network file system."""
    try:
        mounts, device = _MOUNT_TABLE.read_text("utf-8", "replace"), file.stat().st_dev
    except OSError:
        return None  # Other systems have no such table.
    line = rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - ({_NETWORK_TYPES}) "
    if (found := re.search(line, mounts, re.MULTILINE)) is None:
        return None
    return describe_target(
        DiagnosticKind.SQLITE_ON_NETWORK_MOUNT,
        f"the file {file} is on a network file system ({found[1]}), which SQLite's write-ahead "
        "log does not support. Access from a second host can corrupt the file",
    )
