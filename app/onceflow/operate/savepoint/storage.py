"""Reads and writes the files of a savepoint, in a directory or an object store."""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from onceflow.columns.lazy_pyarrow import fs, pa
from onceflow.errors import ConfigError, StorageFailed, Unreachable
from onceflow.state.data_files import describe_access_remedy, open_private_file


def format_location(location: str) -> str:
    """Return a location without the credentials and options that a URI may have."""
    return re.sub(r"(?<=://).*@|\?.*", "", location) if "://" in location else location


class SavepointStorage:
    """A directory, or a URI that ``pyarrow.fs`` supports. All methods do blocking I/O."""

    def __init__(self, location: str) -> None:
        self.label = format_location(location)
        self._system: Any = fs.LocalFileSystem()
        root = str(Path(location).absolute())
        if "://" in location:
            try:
                self._system, root = fs.FileSystem.from_uri(location)
            except (OSError, pa.ArrowException) as error:
                raise ConfigError(
                    f"{self.label} cannot be opened: {str(error).replace(location, self.label)}. "
                    "Nothing was changed. Use a directory, or a URI such as s3://bucket/path."
                ) from None
        self._root = root.rstrip("/")
        self._is_local = isinstance(self._system, fs.LocalFileSystem)

    @contextmanager
    def _access(self, verb: str, path: str) -> Generator[str]:
        try:
            yield f"{self._root}/{path}"
        except OSError as error:
            kind = StorageFailed if self._is_local else Unreachable
            advice = "the free space" if self._is_local else "the endpoint"
            remedy = describe_access_remedy(error) if self._is_local else ""
            raise kind(
                f"Cannot {verb} {self.label.rstrip('/')}/{path}: {error}. Check the path, the "
                f"permissions and {advice}, and run the command again.{remedy}"
            ) from error

    def find_size_bytes(self, path: str) -> int | None:
        """Return the size of a file, or None if it does not exist."""
        with self._access("read", path) as full:
            found = self._system.get_file_info(full)
        return found.size if found.is_file else None

    def list_children(self, path: str = "") -> dict[str, bool]:
        """Map the path of everything in a directory to whether it is a file."""
        with self._access("list", path) as full:
            found = self._system.get_file_info(fs.FileSelector(full, allow_not_found=True))
        return {f"{path}/{each.base_name}".lstrip("/"): each.is_file for each in found}

    @contextmanager
    def open_input(self, path: str) -> Generator[Any]:
        with self._access("read", path) as full, self._system.open_input_file(full) as file:
            yield file

    def read(self, path: str) -> bytes | None:
        """Return the contents of a small file, or None if it does not exist."""
        if self.find_size_bytes(path) is None:
            return None
        with self.open_input(path) as file:
            return file.read()

    @contextmanager
    def open_output(self, path: str) -> Generator[Any]:
        """Provide a stream whose file appears only after the block, and is then durable."""
        with self._access("write", path) as full:
            if not self._is_local:
                with self._system.open_output_stream(full, compression=None) as stream:
                    yield stream
                return
            target, temporary = Path(full), Path(f"{full}.tmp")
            created = [each for each in target.parents if not each.exists()]
            Path(self._root).parent.mkdir(parents=True, exist_ok=True)
            for each in reversed(created):  # The names of directories reveal those of tables.
                each.mkdir(mode=0o700, exist_ok=True)
            with open_private_file(temporary) as stream:
                yield stream
            _sync(temporary)
            temporary.replace(target)
            for each in (target, *created):
                _sync(each.parent)

    def write(self, path: str, content: bytes) -> None:
        with self.open_output(path) as stream:
            stream.write(content)

    def delete(self, path: str) -> None:
        with self._access("delete", path) as full:
            self._system.delete_file(full)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
