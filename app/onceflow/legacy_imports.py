"""Lets programs import modules by the names that earlier versions gave them.

`former_modules.txt` has a line for each former module: its name, and the modules that contain its
functions and classes today.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast


@cache
def present_names() -> dict[str, list[str]]:
    """Return the present modules for each former one."""
    from pathlib import Path  # noqa: PLC0415 - hardly any program needs it

    text = Path(__file__).with_name("former_modules.txt").read_text("utf-8")
    lines = (line.partition(" = ") for line in text.splitlines())
    return {former: present.split() for former, _, present in lines}


class FormerModules:
    """Finds former modules. Python's import system asks it last: present modules cost nothing."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a specification for a former module, None for all others."""
        del path, target
        is_ours = fullname.startswith(("onceflow.", "onceflow_consensus."))
        return (
            ModuleSpec(fullname, cast("Any", self))
            if is_ours and fullname in present_names()
            else None
        )

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Look up each name in today's modules when it is first used."""
        present = present_names()[module.__name__]

        def find(name: str) -> Any:
            for each in map(import_module, present):
                if hasattr(each, name):
                    return getattr(each, name)
            raise AttributeError(f"module {module.__name__!r} no longer has an attribute {name!r}")

        module.__dict__["__getattr__"] = find
