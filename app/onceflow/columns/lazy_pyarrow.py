"""The only module that imports pyarrow; the rest of the package uses its proxies.

pyarrow is imported on first use, because that takes a third of a second and most workers never need
it. No module may therefore use the proxies at import time.

pyarrow ships no type hints, so its modules are typed as ``Any`` here, and its classes have aliases
for use in signatures. Arrow always runs on the calling thread: a worker shares its cores with other
workers, and its epochs (about 10,000 records) are far too small to benefit from a thread pool,
which would only waste CPU time.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, TypeAlias


class _LazyModule:
    """A proxy that imports pyarrow, or one of its submodules, on first attribute access."""

    def __init__(self, submodule: str) -> None:
        self._submodule = submodule

    def __getattr__(self, name: str) -> Any:
        import pyarrow  # noqa: ICN001, PLC0415  # pyright: ignore[reportMissingTypeStubs]

        found = getattr(import_module(pyarrow.__name__ + self._submodule), name)
        setattr(self, name, found)  # so that this method is not called again
        return found


pa: Any = _LazyModule("")
pc: Any = _LazyModule(".compute")
csv: Any = _LazyModule(".csv")
parquet: Any = _LazyModule(".parquet")

ArrowArray: TypeAlias = Any
"""A ``pyarrow.Array``."""

ArrowBatch: TypeAlias = Any
"""A ``pyarrow.RecordBatch``."""

ArrowField: TypeAlias = Any
"""A ``pyarrow.Field``."""

ArrowSchema: TypeAlias = Any
"""A ``pyarrow.Schema``."""

ArrowTable: TypeAlias = Any
"""A ``pyarrow.Table``."""

ArrowType: TypeAlias = Any
"""A ``pyarrow.DataType``."""


def is_columnar(value: object) -> bool:
    """Return whether a value is an Arrow table or record batch."""
    return "pyarrow" in sys.modules and isinstance(value, pa.Table | pa.RecordBatch)


def preload_arrow_if_imported() -> None:
    """Finish loading pyarrow now, if the application has imported it.

    An application that imports pyarrow will use it in its agents.
    """
    if "pyarrow" in sys.modules:
        preload_arrow()


def preload_arrow() -> None:
    """Trigger pyarrow's lazy imports now, so that they do not delay records by a second or more.

    The first array imports pandas, if installed, and the first ``group_by`` imports the file
    readers.
    """
    pa.table({"key": pa.array([0])}).group_by("key").aggregate([])
