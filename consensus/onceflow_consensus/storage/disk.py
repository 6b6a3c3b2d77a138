"""A directory of files, in which data is durable only after an explicit sync.

``Disk`` is the file system interface that the log and the snapshots use. ``OsDisk`` implements it
with real files. ``onceflow_consensus.testing.memory_disk`` implements it in memory, and can lose
data that was not synced.

A file's content is durable after ``sync``. A file's name is durable after ``sync_directory``. A
failed sync is never repeated.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from onceflow_consensus.errors import StorageFailed, StorageLocked

_LOCK_NAME = "LOCK"
_FILE_MODE = 0o640


class Disk(Protocol):
    """A directory of files. Every method may raise ``StorageFailed``, which stops the replica."""

    def names(self) -> list[str]:
        """Return the names of the files, sorted."""
        ...

    def read(self, name: str) -> bytes:
        """Return a file's content."""
        ...

    def create(self, name: str, allocated_bytes: int) -> None:
        """Create a zero-filled file, replacing any existing file with that name."""
        ...

    def write(self, name: str, offset: int, data: bytes) -> None:
        """Write data into a file. The data is durable only after ``sync``."""
        ...

    def sync(self, name: str) -> None:
        """Make a file's content durable."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename the file ``old`` to ``new`` atomically, replacing any file with that name.

        The new name is durable only after ``sync_directory``.
        """
        ...

    def remove(self, name: str) -> None: ...

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""
        ...

    def close(self) -> None:
        """Release the directory. Idempotent."""
        ...


class OsDisk:
    """A real directory, locked while it is open."""

    def __init__(self, directory: Path) -> None:
        """Open the directory, creating it if needed."""
        self._directory = directory
        self._files: dict[str, int] = {}
        with _convert_os_errors("open", str(directory)):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            self._lock_fd = os.open(directory / _LOCK_NAME, os.O_RDWR | os.O_CREAT, _FILE_MODE)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock_fd)
            os.close(self._directory_fd)
            raise StorageLocked(
                f"{directory} is used by another process; two nodes that share a log would "
                "corrupt it. Stop the other process or choose another directory."
            ) from error
        self._is_open = True

    def names(self) -> list[str]:
        return sorted(path.name for path in self._directory.iterdir() if path.name != _LOCK_NAME)

    def read(self, name: str) -> bytes:
        with _convert_os_errors("read", name):
            return (self._directory / name).read_bytes()

    def create(self, name: str, allocated_bytes: int) -> None:
        self._close_file(name)
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
        with _convert_os_errors("create", name):
            fd = os.open(name, flags, _FILE_MODE, dir_fd=self._directory_fd)
            self._files[name] = fd
            if allocated_bytes:
                os.posix_fallocate(fd, 0, allocated_bytes)

    def write(self, name: str, offset: int, data: bytes) -> None:
        view = memoryview(data)
        with _convert_os_errors("write", name):
            fd = self._get_descriptor(name)
            while view:
                written = os.pwrite(fd, view, offset)
                offset += written
                view = view[written:]

    def sync(self, name: str) -> None:
        with _convert_os_errors("sync", name):
            os.fdatasync(self._get_descriptor(name))

    def rename(self, old: str, new: str) -> None:
        self._close_file(new)
        self._close_file(old)
        directory = self._directory_fd
        with _convert_os_errors("rename", old):
            os.rename(old, new, src_dir_fd=directory, dst_dir_fd=directory)

    def remove(self, name: str) -> None:
        self._close_file(name)
        with _convert_os_errors("remove", name), suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._directory_fd)

    def sync_directory(self) -> None:
        with _convert_os_errors("sync", str(self._directory)):
            os.fsync(self._directory_fd)

    def close(self) -> None:
        if not self._is_open:
            return
        self._is_open = False
        for fd in (*self._files.values(), self._lock_fd, self._directory_fd):
            os.close(fd)
        self._files = {}

    def _get_descriptor(self, name: str) -> int:
        if name not in self._files:
            self._files[name] = os.open(name, os.O_RDWR, dir_fd=self._directory_fd)
        return self._files[name]

    def _close_file(self, name: str) -> None:
        fd = self._files.pop(name, None)
        if fd is not None:
            os.close(fd)


@contextmanager
def _convert_os_errors(action: str, name: str) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(
            f"cannot {action} {name}: {error.strerror or error}; unsynced writes may be lost, so "
            "the node stops. Check the disk and its free space, then start the node again."
        ) from error
