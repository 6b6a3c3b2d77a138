"""Lets tables, topics and codecs look up the engine components of their app.

Tables, topics and codecs receive only the app, so they look up their collaborators here, by type.
All other components receive theirs as constructor arguments in `runtime.component_wiring`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeVar, cast

if TYPE_CHECKING:
    from faust.types import AppT

_Component = TypeVar("_Component")


class ComponentRegistry(dict[type, object]):
    """A registry in which an app's engine components are looked up by class."""

    def register(self, *components: object) -> None:
        """Make components available under their own classes."""
        self.update({type(component): component for component in components})

    if TYPE_CHECKING:

        def __getitem__(self, kind: type[_Component]) -> _Component: ...


class _EngineTransport(Protocol):
    components: ComponentRegistry


def get_component_registry(app: AppT) -> ComponentRegistry:
    """Return the components of an app whose broker is ``onceflow://``."""
    return cast("_EngineTransport", app.transport).components
