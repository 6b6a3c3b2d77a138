"""Mutations as replacements in source code."""

from __future__ import annotations

from typing import NamedTuple

from simulation.workers.import_hook import rewrite_on_import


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
        rewrite_on_import(self.modules, lambda module, source, _: self.apply(module, source))
