"""Reads the memory limit of this process from Linux control groups, version 1 or 2."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

_UNLIMITED_BYTES: Final = 1 << 60
"""Version 1 reports the absence of a limit as a number above this one."""

_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes")
_INHERITED_LIMIT: Final = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)
"""Version 1 also reports the limit of ancestors that a container cannot see."""

_MEMBERSHIP: Final = re.compile(r"^\d+:([^:\n]*):(.*)$", re.MULTILINE)
_MOUNT: Final = re.compile(r"^(?:\S+ ){3}(\S+) /(\S*) .* - (cgroup2?) \S* (\S+)$", re.MULTILINE)


def read_memory_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest limit in bytes of this process's group and its ancestors, if any."""
    values: list[str] = []
    for directory in _iter_group_directories(root):
        values += [_read(directory / name).strip() for name in _LIMIT_FILES]
        values += _INHERITED_LIMIT.findall(_read(directory / "memory.stat"))
    limits = [int(each) for each in values if each.isdecimal()]
    return min((each for each in limits if 0 < each < _UNLIMITED_BYTES), default=None)


def _iter_group_directories(root: Path) -> Iterator[Path]:
    groups = {
        controller: PurePosixPath(line[2])
        for line in _MEMBERSHIP.finditer(_read(root / "proc/self/cgroup"))
        for controller in line[1].split(",")
    }
    for mount in _MOUNT.finditer(_read(root / "proc/self/mountinfo")):
        mounted_group, mount_point, kind, options = mount.groups()
        group = groups.get("" if kind == "cgroup2" else "memory")
        if group is None or (kind == "cgroup" and "memory" not in options.split(",")):
            continue
        # A container may have only its own part of the hierarchy mounted.
        is_below = group.is_relative_to(mounted_group) and ".." not in group.parts
        inner = group.relative_to(mounted_group) if is_below else PurePosixPath()
        yield from (root / mount_point / each for each in (inner, *inner.parents))


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8", "surrogateescape")
    except OSError:
        return ""  # Each version has only some of the files, and other systems have none.
