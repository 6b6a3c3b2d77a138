"""Provides proxies for pyarrow's modules, so that pyarrow is imported only on first use.

Importing pyarrow takes a third of a second, and most workers never need it. So no other module
imports pyarrow, and the proxies must not be used at import time.

pyarrow has no type hints. Its modules are therefore typed as ``Any`` here. In signatures, aliases
such as `ArrowTable` stand for its classes.

Arrow always runs on the calling thread, because a thread pool would only waste CPU time. A worker
shares its cores with other workers, and one transaction has only about 10,000 records.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any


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
fs: Any = _LazyModule(".fs")

type ArrowArray = Any
"""A ``pyarrow.Array``."""

type ArrowBatch = Any
"""A ``pyarrow.RecordBatch``."""

type ArrowField = Any
"""A ``pyarrow.Field``."""

type ArrowSchema = Any
"""A ``pyarrow.Schema``."""

type ArrowTable = Any
"""A ``pyarrow.Table``."""

type ArrowType = Any
"""A ``pyarrow.DataType``."""


def is_columnar(value: object) -> bool:
    """Return whether a value is an Arrow table or record batch."""
    return "pyarrow" in sys.modules and isinstance(value, pa.Table | pa.RecordBatch)


def preload_arrow_if_imported() -> None:
    """Load pyarrow's lazily imported modules now, if pyarrow itself is already imported.

    Otherwise pyarrow would load them on first use, which would stall record processing.
    """
    if "pyarrow" in sys.modules:
        preload_arrow()


def preload_arrow() -> None:
    """Import pyarrow now, including the modules that it would import on first use.

    Loading them later would stall record processing for a second or more.
    """
    # The first array imports pandas, if installed. The first group_by imports the file readers.
    pa.table({"key": pa.array([0])}).group_by("key").aggregate([])
