"""Mutations as replacements in source code, and the import hook that applies them."""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType
from typing import NamedTuple


class Edit(NamedTuple):
    """Replaces text that occurs exactly once in a module, which is named relative to onceflow."""

    module: str
    old: str
    new: str


class Mutation:
    """A fault, as edits that are applied in order.

    Attributes:
        scenario: The directed scenario that shows it, if generated programs rarely or never do.
        needs_upgrade: Whether only seeds with an upgrade can show it.
    """

    def __init__(
        self,
        name: str,
        description: str,
        *edits: Edit,
        scenario: str = "",
        needs_upgrade: bool = False,
    ) -> None:
        self.needs_upgrade = needs_upgrade
        self.scenario = scenario
        self.name = name
        self.description = description
        self.edits = edits
        self.modules = sorted({f"onceflow.{each.module}" for each in edits})

    def apply(self, module: str, source: str) -> str:
        """Return the mutated source of a module."""
        for edit in self.edits:
            if f"onceflow.{edit.module}" == module:
                if (found := source.count(edit.old)) != 1:
                    raise LookupError(
                        f"Mutation {self.name} needs this text once in {module}, but found it "
                        f"{found} times. Adapt the mutation to the code:\n{edit.old}"
                    )
                source = source.replace(edit.old, edit.new)
        return source

    def install(self) -> None:
        """Apply the edits to the modules that this process imports from now on."""
        if imported := [module for module in self.modules if module in sys.modules]:
            raise ImportError(f"Mutation {self.name} cannot change {imported}: already imported.")
        sys.meta_path.insert(0, _Finder(self))


class _Finder:
    def __init__(self, mutation: Mutation) -> None:
        self._mutation = mutation

    def find_spec(self, name: str, path: list[str] | None, _: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in self._mutation.modules else None
        if spec is not None:
            spec.loader = _Loader(name, spec.origin, self._mutation)
        return spec


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, mutation: Mutation) -> None:
        super().__init__(name, path)
        self._mutation = mutation

    def get_code(self, fullname: str) -> CodeType:
        """Compile the mutated source, without reading or writing cached bytecode."""
        source = self._mutation.apply(fullname, self.get_source(fullname))
        return self.source_to_code(source, self.path)
