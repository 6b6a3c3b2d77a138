"""Keeps imports from earlier releases working after modules and names were renamed.

Each package that calls `install` has a file ``legacy_names.txt``. The file has a section for every
module of the releases up to 0.2.0 that was removed or has lost a name::

    [onceflow.cli.dlq_shown]
    onceflow.cli.record_formatting: print_rows print_letters=print_dead_letters
    removed: document_of_list

Each line gives a current module and the names that moved there. A renamed object is written as
``old=new``. Only listed names resolve, so an old name never leads to an unrelated object. All of
them are internal, and using one causes a `DeprecationWarning`. Public names stay in their modules.

If a listed module still exists, it gets a module ``__getattr__`` for its missing names. Other
modules get no ``__getattr__``, because it keeps CPython from caching ``module.name`` lookups.

``onceflow`` uses this module too. The module is here because ``onceflow_consensus`` must not import
``onceflow``.
"""

from __future__ import annotations

import sys
import warnings
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader, SourcelessFileLoader
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

TABLE_FILE = "legacy_names.txt"
REMOVED = "removed"
"""The label in ``legacy_names.txt`` for names that no longer exist.

An example line is ``removed: document_of_list``. Other lines have a module name in place
of this label.
"""


def install(package: str) -> None:
    """Install an import hook that keeps a top-level package's old names importable.

    The hook affects only modules that are imported after this call.
    """
    # Import hooks of other libraries, such as pytest's, keep their precedence.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _LegacyModuleFinder(package))


def legacy_names(module: str) -> dict[str, tuple[str, str]] | None:
    """Return where the old names of ``module`` are defined now.

    The dict maps a name from an earlier release to ``(current module, current name)``. Return None
    if the module is not in ``legacy_names.txt``, the table of old names.
    """
    section = _read_legacy_name_table(module.partition(".")[0]).get(module)
    if section is None:
        return None
    names: dict[str, tuple[str, str]] = {}
    for line in section.strip().splitlines():
        target, _, entries = line.partition(": ")
        for entry in entries.split():
            old, _, new = entry.partition("=")
            names[old] = target, new or old
    return names


def resolve_legacy_name(module: str, name: str) -> Any:
    """Return the object that earlier releases provided as ``module.name``, with a warning.

    Raises:
        AttributeError: No release had the name, or its object no longer exists.
    """
    # The import system probes for `__path__` in every `from` statement: do not parse the section.
    names = None if name.startswith("_") else legacy_names(module)
    if not names or name not in names:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    target, new_name = names[name]
    if target == REMOVED:
        raise AttributeError(
            f"module {module!r} no longer has {name!r}: it was internal and has been removed"
        )
    warnings.warn(
        f"{module}.{name} is a deprecated internal name for {target}.{new_name}. "
        "Use the public API instead. See 'onceflow docs reference/api'.",
        DeprecationWarning,
        stacklevel=2,
    )
    return getattr(import_module(target), new_name)


@cache
def _read_legacy_name_table(package: str) -> dict[str, str]:
    """Read a package's ``legacy_names.txt``, and return each module's section as text."""
    path = f"{sys.modules[package].__path__[0]}/{TABLE_FILE}"
    with open(path, encoding="utf-8") as file:  # noqa: PTH123 - pathlib is slow to import
        sections = [each.partition("]") for each in file.read().split("\n[")[1:]]
    return {module: text for module, _, text in sections}


def _create_module_with_legacy_names(spec: ModuleSpec) -> ModuleType:
    """Create an empty module that looks up missing attributes in ``legacy_names.txt``."""
    module = ModuleType(spec.name)
    module.__dict__["__getattr__"] = partial(resolve_legacy_name, spec.name)
    return module


class _LegacyNamesSourceLoader(SourceFileLoader):
    create_module = staticmethod(_create_module_with_legacy_names)  # pyright: ignore[reportAssignmentType]


class _LegacyNamesBytecodeLoader(SourcelessFileLoader):
    create_module = staticmethod(_create_module_with_legacy_names)  # pyright: ignore[reportAssignmentType]


_LOADERS: dict[type, type[_LegacyNamesSourceLoader | _LegacyNamesBytecodeLoader]] = {
    SourceFileLoader: _LegacyNamesSourceLoader,
    SourcelessFileLoader: _LegacyNamesBytecodeLoader,
}


class _RemovedModuleLoader(_LegacyNamesSourceLoader):
    """Creates a stand-in for a removed module, so that its old names can be imported."""

    def exec_module(self, module: ModuleType) -> None:
        names = legacy_names(self.name) or {}
        module.__dict__["__all__"] = [old for old, new in names.items() if new[0] != REMOVED]


class _LegacyModuleFinder:
    """An import hook that lets code import a package's old module and object names.

    The old names are listed in the package's ``legacy_names.txt``. They belong to modules
    that were removed, and to objects that were moved or renamed.
    """

    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if not fullname.startswith(f"{self._package}."):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.origin is None:
            # Without an origin it is only a directory, such as one with a leftover `__pycache__`.
            return self._find_removed_module_spec(fullname) or spec
        loader = _LOADERS.get(type(spec.loader))
        if loader is not None and fullname in _read_legacy_name_table(self._package):
            spec.loader = loader(fullname, spec.origin)
        return spec

    def _find_removed_module_spec(self, name: str) -> ModuleSpec | None:
        table = _read_legacy_name_table(self._package)
        if name not in table:
            return None
        is_package = any(other.startswith(f"{name}.") for other in table)
        return ModuleSpec(name, _RemovedModuleLoader(name, ""), is_package=is_package)
