"""Monkey-patches library functions, whether their modules are already imported or not."""

from __future__ import annotations

import inspect
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, NamedTuple

Patch = Callable[[ModuleType], None]
Decorator = Callable[[Any], Any]


def find_import_spec_with_patch(
    name: str, path: Sequence[str] | None, patch: Patch
) -> ModuleSpec | None:
    """Return an import spec whose loader runs `patch` after it has loaded the module.

    Return None if the module has no source file.
    """
    spec = PathFinder.find_spec(name, path)
    if spec is None or not isinstance(spec.loader, SourceFileLoader):
        return None
    spec.loader = _PatchingLoader(name, spec.loader.path, patch)
    return spec


class _PatchingLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, patch: Patch) -> None:
        super().__init__(name, path)
        self._patch = patch

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        self._patch(module)


class _PatchedAttribute(NamedTuple):
    """A monkey-patched attribute of a module or class, kept so that it can be restored.

    ``original`` is None if the class only inherited the attribute.
    """

    owner: object
    name: str
    original: object
    wrapper: object


class FunctionPatcher:
    """Monkey-patches functions and methods of other modules by applying decorators.

    The patches last from `install` until `remove`. The patcher never imports a target module
    itself. It skips targets that do not exist in the installed library version.

    Args:
        decorators: the decorator for each target. A target is written as ``module:function`` or
            ``module:Class.method``.
    """

    def __init__(self, decorators: Mapping[str, Decorator]) -> None:
        self._modules = defaultdict[str, dict[str, Decorator]](dict)
        for target, decorator in decorators.items():
            module, _, path = target.partition(":")
            self._modules[module][path] = decorator
        self._replacements: list[_PatchedAttribute] = []

    def install(self) -> None:
        """Decorate the target functions. A second call has no effect.

        A module that is not imported yet is patched when it is imported.
        """
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)
            for name in sorted(self._modules.keys() & sys.modules.keys()):
                self._patch_module(sys.modules[name])

    def remove(self) -> None:
        """Restore the original functions.

        A function is left as it is if another library has decorated it in the meantime.
        """
        if self in sys.meta_path:
            sys.meta_path.remove(self)
        while self._replacements:
            owner, name, original, wrapper = self._replacements.pop()
            if vars(owner).get(name) is not wrapper:
                continue
            if original is None:
                delattr(owner, name)
            else:
                setattr(owner, name, original)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, _: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        """Hook into the import of a module, so that its target functions get patched."""
        return (
            find_import_spec_with_patch(name, path, self._patch_module)
            if name in self._modules
            else None
        )

    def _patch_module(self, module: ModuleType) -> None:
        for path, decorate in self._modules[module.__name__].items():
            class_name, _, name = path.rpartition(".")
            owner = vars(module).get(class_name) if class_name else module
            function: Any = inspect.getattr_static(owner, name, None)
            if function is None:
                continue
            if type(function) in {classmethod, staticmethod}:
                wrapper = type(function)(decorate(function.__func__))
            else:
                wrapper = decorate(function)
            self._replacements.append(
                _PatchedAttribute(owner, name, vars(owner).get(name), wrapper)
            )
            setattr(owner, name, wrapper)
