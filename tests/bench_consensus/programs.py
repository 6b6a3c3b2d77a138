"""etcd and its load generator: Debian's packages, unpacked into the cache, never installed."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from bench.places import TESTS, NotRun
from harness.programs.debian_packages import PackageUnavailable, ensure_unpacked, libraries

CACHE = TESTS.parent / ".cache" / "bench-consensus"
PACKAGES = ("etcd-server", "nghttp2-client")

IN_MEMORY = frozenset({"tmpfs", "ramfs"})


@dataclass(frozen=True)
class Programs:
    """Where the programs are; ``libraries`` goes into LD_LIBRARY_PATH of h2load."""

    etcd: Path
    h2load: Path
    libraries: str
    version: str

    @property
    def environ(self):
        """Variables for h2load."""
        return {**os.environ, "LD_LIBRARY_PATH": self.libraries}


def file_system(directory):
    """The kind of file system that a directory lies on."""
    done = subprocess.run(
        ["stat", "-f", "-c", "%T", str(directory)], capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


def require_disk(directory):
    """Refuse a file system without a disk: a sync there costs nothing."""
    if (kind := file_system(directory)) in IN_MEMORY:
        raise NotRun(f"{directory} is a {kind}, where a sync costs nothing; use a real disk")


def fetch():
    """Unpack the packages once; returns where the programs are."""
    try:
        root = ensure_unpacked(CACHE, *PACKAGES)
    except PackageUnavailable as missing:
        raise NotRun(str(missing)) from missing
    etcd = root / "usr/bin/etcd"
    version = _output([str(etcd), "--version"], dict(os.environ)).split()[2]
    found = Programs(etcd, root / "usr/bin/h2load", libraries(root), version)
    _output([str(found.h2load), "--version"], found.environ)
    return found


def _output(command, environ):
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NotRun(f"{Path(command[0]).name} does not start: {done.stderr.strip()[-200:]}")
    return done.stdout
