"""Follows how far the code that sets an application up has got.

`possible_uses` must assume the worst of a variable that a task or the host has yet to set. Once it
is set, or the task has returned, a new search can look at what the variable really holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from inspect import getattr_static
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple

from faust.types import AppT
from mode.services import ServiceTask
from mode.signals import BaseSignal

from onceflow.engine.topology.agent_inspection import get_function_scope, get_static_attributes
from onceflow.engine.topology.code_hints import FRAMEWORKS


@dataclass(eq=False, slots=True)
class Variable:
    """An attribute of ``owner``, or with ``is_in_scope`` a variable of the function ``owner``."""

    owner: Any
    name: str
    is_in_scope: bool = False
    _first: Any = field(init=False)
    _was_set: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        self._first = self._read()

    def _read(self) -> Any:
        if self.is_in_scope:
            return get_function_scope(self.owner).get(self.name)
        return getattr_static(self.owner, self.name, None)

    def has_been_set(self) -> bool:
        """Return whether the variable has been seen with a new value other than None."""
        if not self._was_set and (value := self._read()) is not None:
            self._was_set = value is not self._first
        return self._was_set


class LifecycleCode(NamedTuple):
    """A task, signal handler or start hook, and whether it has returned for good."""

    function: Any
    has_returned: bool = False


_START_HOOKS: Final = frozenset({"on_first_start", "on_start", "on_started"})


class StartUp:
    """The state of one application's tasks and start hooks, and of the variables that they set.

    Attributes:
        has_begun: Whether this code may have run. Until then, any value is the initial one.
        returned_tasks: The items of Faust's list of tasks that have returned.
    """

    def __init__(self, app: Any) -> None:
        self.has_begun = False
        self.returned_tasks: list[Any] = []
        self._app = app
        self._variables: dict[tuple[int, str, bool], Variable] = {}
        self._watched: list[Variable] = []
        self._stage: object = None

    def track(self, owner: Any, name: str, *, is_in_scope: bool) -> Variable:
        """Return the variable, which remembers the value that it had when it was first tracked."""
        key = id(owner), name, is_in_scope
        if key not in self._variables or not self.has_begun:
            self._variables[key] = Variable(owner, name, is_in_scope)
        return self._variables[key]

    def watch(self, variables: Iterable[Variable]) -> None:
        """Let `has_advanced` report the next change of ``variables``, or the end of some code."""
        self._watched = [each for each in variables if not each.has_been_set()]
        self._stage = self._get_stage()

    def has_advanced(self) -> bool:
        return self._stage != self._get_stage() or any(e.has_been_set() for e in self._watched)

    def _get_stage(self) -> object:
        return len(self.returned_tasks), self._have_services_started()

    def _have_services_started(self) -> bool:
        return vars(self._app).get("_extra_service_instances") is not None

    def iter_code(self) -> Iterator[LifecycleCode]:
        """Yield the tasks, signal handlers and start hooks of the app and of its services."""
        app, attributes = self._app, {**vars(self._app)}
        for each in attributes["_app_tasks"]:
            yield LifecycleCode(each, each in self.returned_tasks)
        for name, each in attributes.items():
            if issubclass(type(each), BaseSignal) and hasattr(AppT, name):
                yield from map(LifecycleCode, each.iter_receivers(app))
        for service in (app, *attributes["_extra_services"]):
            hooks = _START_HOOKS.union(["__init__"] * issubclass(type(service), type))
            for name, member in get_static_attributes(service).items():
                module = str(member.__module__) if type(member) is FunctionType else ""
                if type(member) is ServiceTask:
                    yield LifecycleCode(MethodType(member.fun, service))
                elif name in hooks and callable(member) and not module.startswith(FRAMEWORKS):
                    starts_services = service is app and name == "on_started"
                    has_returned = self._have_services_started() and not starts_services
                    yield LifecycleCode(MethodType(member, service), has_returned)
