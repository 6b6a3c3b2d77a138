"""Changes the source code of modules as they are imported. The files on disk stay as they are."""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

Rewrite = Callable[[str, str, dict], str | ast.Module]
"""Takes a module's name, source and globals, and returns the code to execute instead."""


def rewrite_on_import(modules: Collection[str], rewrite: Rewrite) -> None:
    """Apply ``rewrite`` to these modules when this process imports them."""
    if imported := [module for module in modules if module in sys.modules]:
        raise ImportError(f"Cannot change {imported}: already imported.")
    sys.meta_path.insert(0, _Finder(modules, rewrite))


@dataclass
class _Finder:
    modules: Collection[str]
    rewrite: Rewrite

    def find_spec(self, name: str, path: list[str] | None, _: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in self.modules else None
        if spec is not None:
            spec.loader = _Loader(name, spec.origin, self.rewrite)
        return spec


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, rewrite: Rewrite) -> None:
        super().__init__(name, path)
        self._rewrite = rewrite

    def exec_module(self, module: ModuleType) -> None:
        """Execute the changed source, without reading or writing cached bytecode."""
        source = self._rewrite(self.name, self.get_source(self.name), vars(module))
        exec(self.source_to_code(source, self.path), vars(module))
