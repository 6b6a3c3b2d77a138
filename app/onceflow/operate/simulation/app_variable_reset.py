"""Finds a simulated application's Python variables, and resets them as a restart would.

The variables are module globals, class attributes, closure variables, default arguments, and the
local variables of agents.

A variable counts as changed if it is reassigned, or if its value is modified in place. In-place
changes are detected in containers, and in instances of the application's classes. The cache of
`functools.cache` counts as a variable too.
"""

from __future__ import annotations

import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from random import Random
from types import CellType, FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple, cast

from onceflow.operate.simulation.sandbox_messages import OperationOrigin
from onceflow.operate.simulation.source_line_attribution import (
    OperationOriginTracker,
    UserCodeDetector,
    format_frame_location,
)

_MISSING: Final = object()
_CONTAINERS: Final = frozenset[type]({dict, list, set, deque, bytearray})
_CACHED_FUNCTION: Final = type(cache(int))
_SCALARS: Final = (bool, int, float, str, bytes)


class _VariableBinding(NamedTuple):
    """The name, getter and setter of one of the application's variables."""

    name: str
    get: Callable[[], Any]
    set: Callable[[Any], None]


class VariableSnapshot:
    """A variable and its initial value, used to detect changes and to reset it."""

    def __init__(self, binding: _VariableBinding, code: UserCodeDetector) -> None:
        self.name, self._get, self._set = binding
        self._value: object = self._get()
        self._counter = (
            repr(self._value) if _get_real_type(self._value) is itertools.count else None
        )
        self._saved = [
            (each, _copy_container_contents(each))
            for each in _iter_mutable_containers(self._value, code)
        ]

    def has_changed(self) -> bool:
        value = self._get()
        if _get_real_type(value) is _CACHED_FUNCTION:
            return value.cache_info().currsize > 0
        if self._counter is not None:
            return repr(value) != self._counter
        return not _is_same_object_or_equal_scalar(value, self._value) or any(
            len(now := _copy_container_contents(container)) != len(saved)
            or not all(map(_is_same_object_or_equal_scalar, now, saved))
            for container, saved in self._saved
        )

    def reset(self) -> None:
        if _get_real_type(self._value) is _CACHED_FUNCTION:
            cast("Any", self._value).cache_clear()
        if self._counter is not None:
            numbers = self._counter.removeprefix("count(").removesuffix(")").split(",")
            self._set(itertools.count(*(float(n) if "." in n else int(n) for n in numbers)))
            return
        self._set(self._value)
        for container, saved in self._saved:
            _restore_container_contents(container, saved)


class VariableChangeTracer:
    """Traces the application to find where each of its variables is first changed.

    Attributes:
        found: Maps each variable's name to the line of code and the input record that first changed
            the variable.
    """

    def __init__(
        self, variables: Iterable[VariableSnapshot], origins: OperationOriginTracker
    ) -> None:
        self.found: dict[str, OperationOrigin] = {}
        self._unchanged = list(variables)
        self._origins = origins
        self._previous: OperationOrigin | None = None

    def start(self, frames: Iterable[FrameType]) -> None:
        """Start tracing the function calls of the calling thread.

        `sys.settrace` affects only future calls. Pass the frames that are already running as
        ``frames`` to trace them too.
        """
        for frame in frames:
            frame.f_trace = self._trace
        sys.settrace(self._trace)

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if not self._origins.code.has_file(frame.f_code.co_filename):
            return None
        for variable in [each for each in self._unchanged if each.has_changed()]:
            self._unchanged.remove(variable)
            self.found[variable.name] = self._previous or self._origins.capture_origin(
                format_frame_location(frame)
            )
        if event == "line":
            self._previous = self._origins.capture_origin(format_frame_location(frame))
        if not self._unchanged:
            sys.settrace(None)
        return self._trace


def snapshot_variables(
    app: Any, modules: Iterable[ModuleType], code: UserCodeDetector
) -> list[VariableSnapshot]:
    """Return a snapshot of the current value of each Python variable in the application.

    The application's agents must have started.
    """
    bindings: list[_VariableBinding] = []
    definitions: list[Any] = [agent.fun for agent in app.agents.values()]
    for module in modules:
        bindings += _create_attribute_bindings(module, module.__name__)
        definitions += vars(module).values()
    seen = set[int]()
    for definition in definitions:  # grows, because functions and classes refer to others
        if id(definition) not in seen:
            seen.add(id(definition))
            found = _find_variable_bindings(definition, code)
            bindings += found
            definitions += [each.get() for each in found]
    for agent in app.agents.values():
        for frame in get_agent_frames(agent, code)[:1]:
            bindings += [
                _VariableBinding(
                    f"{name} (a local variable of {agent.name})",
                    partial(_get_agent_local_variable, agent, code, name),
                    partial(_set_agent_local_variable, agent, code, name),
                )
                for name in frame.f_locals
                if name not in frame.f_code.co_freevars
            ]
    return [VariableSnapshot(each, code) for each in bindings]


def get_agent_frames(agent: Any, code: UserCodeDetector) -> list[FrameType]:
    """Return the stack frame of each running instance of an agent.

    The frames give access to the agent's local variables. Frames of functions outside the
    user's code are left out.
    """
    running = [actor.it for actor in agent.get_live_actors()]
    frames = [
        getattr(each, name)
        for each in running
        for name in ("cr_frame", "ag_frame")
        if hasattr(each, name)
    ]
    return [each for each in frames if each is not None and code.has_file(each.f_code.co_filename)]


def _find_variable_bindings(definition: Any, code: UserCodeDetector) -> list[_VariableBinding]:
    """Return the variables that one of the application's classes or functions holds.

    These are attributes, default arguments and closure variables. For a bound method, the only
    variable is ``self``.
    """
    kind = _get_real_type(definition)
    if issubclass(kind, type) and _is_user_class(definition, code):
        return _create_attribute_bindings(
            definition, f"{definition.__module__}.{definition.__qualname__}"
        )
    if kind is MethodType and _is_user_class(_get_real_type(definition.__self__), code):
        return [
            _VariableBinding(
                f"self of {definition.__qualname__}",
                lambda: definition.__self__,
                _ignore_assignment,
            )
        ]
    if kind is not FunctionType or not code.has_file(definition.__code__.co_filename):
        return []
    name = f"{definition.__module__}.{definition.__qualname__}"
    cells = zip(definition.__code__.co_freevars, definition.__closure__ or (), strict=True)
    defaults = (definition.__defaults__, definition.__kwdefaults__)
    return [
        *_create_attribute_bindings(definition, name),
        _VariableBinding(f"a default argument of {name}", lambda: defaults, _ignore_assignment),
        *(
            _VariableBinding(
                f"{variable} (a closure variable of {name})",
                partial(_get_closure_cell_value, cell),
                partial(setattr, cell, "cell_contents"),
            )
            for variable, cell in cells
        ),
    ]


def _create_attribute_bindings(owner: object, prefix: str) -> list[_VariableBinding]:
    return [
        _VariableBinding(
            f"{prefix}.{name}", partial(vars(owner).get, name), partial(setattr, owner, name)
        )
        for name in vars(owner)
        if not name.startswith("__")
    ]


def _ignore_assignment(_: object) -> None:
    """Do nothing. This serves as the setter of a variable that cannot be reassigned.

    The value of such a variable can only be modified in place.
    """


def _get_closure_cell_value(cell: CellType) -> object:
    with suppress(ValueError):
        return cell.cell_contents
    return _MISSING


def _get_agent_local_variable(agent: Any, code: UserCodeDetector, name: str) -> object:
    frames = get_agent_frames(agent, code)
    return frames[0].f_locals.get(name, _MISSING) if frames else _MISSING


def _set_agent_local_variable(agent: Any, code: UserCodeDetector, name: str, value: object) -> None:
    for frame in get_agent_frames(agent, code)[:1]:
        frame.f_locals[name] = value


def _get_real_type(value: object) -> type[object]:
    """Return the class of a value, without evaluating it if it is a lazy Faust proxy.

    `isinstance` would evaluate such a proxy.
    """
    cls: type[object] = type(value)
    return cls


def _is_user_class(cls: type[Any], code: UserCodeDetector) -> bool:
    """Return whether a class and all its base classes are defined in the user's application.

    Base classes from `builtins`, `abc` and `typing` are ignored.
    """
    files = [
        vars(sys.modules[base.__module__]).get("__file__")
        for base in cls.__mro__
        if base.__module__ in sys.modules and base.__module__ not in ("builtins", "abc", "typing")
    ]
    return bool(files) and all(file and code.has_file(file) for file in files)


def _iter_mutable_containers(value: object, code: UserCodeDetector) -> Iterator[Any]:
    """Yield the lists, dicts and other mutable containers in ``value``, at any depth.

    ``value`` itself may be one of them, and a `Random` generator counts as a container. The
    search also looks inside tuples, `SimpleNamespace` objects and instances of the user's
    own classes.
    """
    waiting: list[Any] = [value]
    seen = set[int]()
    while waiting:
        item = waiting.pop()
        kind = _get_real_type(item)
        if kind in _SCALARS or id(item) in seen:
            continue
        seen.add(id(item))
        if tuple in kind.__mro__:
            waiting += item
        elif kind is Random or not _CONTAINERS.isdisjoint(kind.__mro__):
            yield item
            waiting += _copy_container_contents(item)
        elif (kind is SimpleNamespace or _is_user_class(kind, code)) and hasattr(item, "__dict__"):
            waiting.append(vars(item))


def _copy_container_contents(container: Any) -> list[Any]:
    if type(container) is Random:
        version, state, next_gauss = container.getstate()
        return [version, next_gauss, *state]
    if isinstance(container, dict):
        return [part for item in cast("dict[Any, Any]", container).items() for part in item]
    return list(container)


def _restore_container_contents(container: Any, contents: list[Any]) -> None:
    if type(container) is Random:
        container.setstate((contents[0], tuple(contents[2:]), contents[1]))
        return
    container.clear()
    if isinstance(container, dict):
        for key, value in zip(contents[::2], contents[1::2], strict=True):
            container[key] = value
    elif isinstance(container, set):
        cast("set[Any]", container).update(contents)
    else:
        container.extend(contents)


def _is_same_object_or_equal_scalar(one: object, other: object) -> bool:
    return one is other or (type(one) is type(other) and type(one) in _SCALARS and one == other)
