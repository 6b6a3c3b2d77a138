"""Hides each version's classes from the other one, as separate processes would."""

from __future__ import annotations

from types import ModuleType

from faust.models.base import registry

from onceflow.serialization.tables import object_serialization, type_preserving_json
from onceflow.serialization.tables.stored_class_names import find_class_by_name


class ClassesByProcess:
    """Takes the place of Faust's registry of models, and of the lookup of stored class names."""

    def __init__(self, scheduler, patch) -> None:
        self._scheduler, self._modules = scheduler, {}
        patch.setattr(type_preserving_json, "registry", self)
        patch.setattr(
            object_serialization,
            "find_class_by_name",
            lambda *arguments: self._localize(find_class_by_name(*arguments)),
        )

    def define(self, module: ModuleType) -> None:
        """Record that the current process has imported this version."""
        self._modules[self._scheduler.current] = module

    def get(self, namespace: str | None) -> type | None:
        return self._localize(registry.get(namespace))

    def __contains__(self, namespace: str | None) -> bool:
        return self.get(namespace) is not None

    def _localize(self, cls: type | None) -> type | None:
        if cls is None or cls.__module__ != "shop":
            return cls
        return getattr(self._modules[self._scheduler.current], cls.__name__, None)
