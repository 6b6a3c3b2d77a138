"""Reads and writes the small files in a data directory, and explains failures of its disk."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from onceflow.environment import env, token_hex
from onceflow.errors import StorageFailed


def describe_access_remedy(error: BaseException | None) -> str:
    """Return a sentence for the end of a message if a private file was not accessible, or ""."""
    if not isinstance(error, PermissionError):
        return ""
    return (
        " State, savepoints and saved results are private to the user who wrote them. Run the "
        "command as that user, or share a savepoint or file with chmod or chown."
    )


@contextmanager
def translate_os_errors(path: Path) -> Generator[None]:
    """Convert an `OSError` of the ``with`` block to a `StorageFailed` that names ``path``."""
    try:
        yield
    except OSError as error:
        raise StorageFailed(
            f"{path} cannot be used: {error}. No data is lost, because the state is in Kafka. "
            "Check that the data directory exists, belongs to this user and has free space, then "
            f"start the worker again.{describe_access_remedy(error)}"
        ) from error


def make_private_directory(path: Path) -> None:
    """Create a directory that only its owner can enter, or restrict an existing one.

    Missing parents follow the umask, because other programs may share them.
    """
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(PermissionError):  # Another user owns it, and has shared it on purpose.
        path.chmod(path.stat().st_mode & ~0o077)


def open_private_file(path: Path) -> BinaryIO:
    """Create or empty a file that only its owner can read, and open it for writing."""
    file = open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
    if path.is_file():  # Not a device such as /dev/null.
        with suppress(PermissionError):  # Some file systems have no modes.
            os.fchmod(file.fileno(), 0o600)
    return file


def read_file(path: Path) -> bytes | None:
    """Return the contents of a file, or None if it does not exist."""
    with translate_os_errors(path), suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def replace_file(path: Path, contents: bytes) -> None:
    """Write a file so that even a power failure leaves either the old or the new version."""
    fresh = path.with_suffix(f".{token_hex(4)}")
    with translate_os_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            fresh.write_bytes(contents)
            _sync(fresh)
            fresh.replace(path)
        finally:
            fresh.unlink(missing_ok=True)
    with suppress(OSError):  # Some network file systems cannot sync a directory.
        _sync(path.parent)


def is_file_locked(path: Path) -> bool:
    """Return whether any process has locked a file."""
    try:
        with path.open("rb", buffering=0) as file:
            env.probe_file_lock(file.fileno())
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
