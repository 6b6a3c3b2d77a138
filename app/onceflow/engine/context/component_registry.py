"""Lets objects such as tables, topics and codecs look up the engine components of their app.

These objects are created with only a reference to the app. So they look up each component that they
need here, by its class. The components themselves are connected in `runtime.component_wiring`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, cast

if TYPE_CHECKING:
    from faust.types import AppT


class ComponentRegistry(dict[type, object]):
    """A registry in which an app's engine components are looked up by class."""

    def register(self, *components: object) -> None:
        """Add components to the registry, using each component's class as its key."""
        self.update({type(component): component for component in components})

    if TYPE_CHECKING:

        def __getitem__[Component](self, kind: type[Component]) -> Component: ...


class _EngineTransport(Protocol):
    components: ComponentRegistry


def get_component_registry(app: AppT) -> ComponentRegistry:
    """Return the app's registry of engine components.

    The app's broker URL must start with ``onceflow://``.
    """
    return cast("_EngineTransport", app.transport).components
