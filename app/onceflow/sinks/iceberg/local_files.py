"""Syncs the files of a local warehouse to disk before the catalog refers to them.

Without that, a power failure could leave a committed table with empty files.
"""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import Any, cast

from pyiceberg.io.pyarrow import PyArrowFile, PyArrowFileIO

from onceflow.sinks.files.transaction_files import create_directory_durably, sync_directory


class _SyncedStream(io.BufferedWriter):
    def close(self) -> None:
        if self.closed:
            return
        try:
            self.flush()
            os.fsync(self.fileno())
            sync_directory(Path(self.name).parent)
        finally:
            super().close()


class _SyncedFile(PyArrowFile):
    def create(self, overwrite: bool = False) -> Any:  # noqa: FBT001, FBT002 - pyiceberg's signature
        create_directory_durably(Path(self._path).parent)
        return _SyncedStream(io.FileIO(self._path, "w" if overwrite else "x"))


class SyncedFileIO(PyArrowFileIO):
    """Accesses files like pyiceberg's default, but syncs local ones when they are closed."""

    def new_output(self, location: str) -> PyArrowFile:
        scheme, netloc, path = self.parse_location(location, self.properties)
        if scheme != "file":
            return super().new_output(location)
        return _SyncedFile(location, path, cast("Any", self).fs_by_scheme(scheme, netloc))
