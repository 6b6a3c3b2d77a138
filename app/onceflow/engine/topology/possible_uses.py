"""Bounds what a processor may use where `code_hints` cannot follow its code.

To let such code hold back every table would make timers depend on each agent that has an HTTP
client. But code can only use a table that it can get hold of, which leaves three cases:

1. An object that the code reaches holds the table. A library's object, such as an event bus, may
   call everything that it holds.
2. Other code hands the table over later, as a task does that creates a service. The processor may
   then use everything that this code reaches.
3. Nothing is known, because no known code assigns a missing attribute of the app, or because the
   search is too large. The processor may then use every table.

The last two cases usually end while the application starts. `start_up` says when to search again.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import cached_property, lru_cache
from inspect import getattr_static
from itertools import islice
from logging import Handler, Logger
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from faust.types import AgentT, AppT, ChannelT
from faust.types.tables import WindowWrapperT
from mode import ServiceT

from onceflow.engine.topology.agent_inspection import is_known_library_module, scan_bytecode
from onceflow.engine.topology.code_hints import CONTAINERS, ITEMS_MAX, CodeSearch
from onceflow.engine.topology.start_up import StartUp, Variable

_HELD_OBJECTS_MAX: Final = 20_000
"""The number of objects that are searched within one object of a library, nearest first."""

_ITEMS_PER_TYPE_MAX: Final = 100
"""More items of one type in a collection are taken for data, unless they can be called."""

_NAME_PARTS_MAX: Final = 3
"""The number of strings from which code may build a topic's name: prefix, separator and rest."""

_PROCESS_WIDE: Final = (
    *(asyncio.AbstractEventLoop, asyncio.Task, asyncio.Handle, Context, FrameType),
    *(ModuleType, Logger, Handler, ServiceT),
)
"""The objects that lead to the whole process, but through which no record is handled."""

_REFLECTION: Final = frozenset({"attrgetter", "methodcaller", "vars", "__dict__", "getmembers"})
_SPAWNING: Final = frozenset({
    "create_task", "ensure_future", "add_future", "call_soon", "call_later", "call_at",
    "run_in_executor", "submit", "Thread", "Timer", "add_done_callback", "add_runtime_dependency",
})  # fmt: skip
"""The calls with which code lets other code run after its own return."""

_DATA: Final = frozenset({dict, list, tuple, set, str, bytes, int, float, bool, type(None)})
_MISSING: Final = object()


class PossibleUses(NamedTuple):
    """The tables, topics and agents that a processor may use, and the topics that it may name."""

    objects: list[Any]
    topics: set[str]


def find_possible_uses(
    app: Any,
    start_up: StartUp,
    code: Mapping[str, Sequence[Any]],
    tables: Collection[Any],
    topics: Collection[str],
) -> dict[str, PossibleUses]:
    """Return what each processor may use. ``code`` has its functions and its input's classes.

    The result may shrink once ``start_up`` has advanced.
    """
    processors = {name: _WideSearch(app, roots, tables) for name, roots in code.items()}
    suppliers = _Suppliers(app, start_up, processors.values(), tables)
    found: dict[str, PossibleUses] = {}
    for name, own in processors.items():
        search, joined = own, [own]
        while added := [each for each in suppliers.find(search) if each not in joined]:
            joined += added
            search = _WideSearch(app, [root for each in joined for root in each.roots], tables)
        is_unknown = suppliers.find_unexplained_attributes(own) or not search.is_complete
        found[name] = PossibleUses(
            [*search.found, *(tables if is_unknown else ())],
            {*filter(search.may_send_by_name, topics)},
        )
    start_up.watch(suppliers.awaited)
    return found


class _Suppliers:
    """The code that may still hand something to a processor.

    Attributes:
        awaited: The variables whose next value may rule a supplier out.
    """

    def __init__(
        self, app: Any, start_up: StartUp, processors: Iterable[_WideSearch], tables: Iterable[Any]
    ) -> None:
        self.awaited: set[Variable] = set()
        self._start_up = start_up
        self._running, self._starters = [*processors], list[_WideSearch]()
        self._assigned = set[str]().union(*(each.assigned for each in self._running))
        for function, has_returned in start_up.iter_code():
            search = _WideSearch(app, [function], tables, follows_stores=False)
            self._assigned |= search.assigned
            if not has_returned or search.names & _SPAWNING:
                self._running.append(search)
                self._starters += [] if _is_periodic(function) else [search]
        stores = set[_Store]().union(*(each.stores for each in self._starters))
        self._reassigned = {n for n, count in Counter(e.name for e in stores).items() if count > 1}

    def _track(self, search: _WideSearch, name: str) -> list[Variable]:
        owners = search.owners[name]
        found = [self._start_up.track(each, name, is_in_scope=kind) for each, kind in owners]
        self.awaited.update(found)
        return found

    def _is_final(self, search: _WideSearch, name: str) -> bool:
        """Return whether the only assignment to a variable in the start-up code has run."""
        found = self._track(search, name)
        return bool(found) and name not in self._reassigned and all(e.has_been_set() for e in found)

    def find(self, search: _WideSearch) -> list[_WideSearch]:
        """Return the code that may yet set, replace or extend something that ``search`` reads."""
        unset = (search.unset - search.assigned) & self._assigned
        replaced = search.variables & set[str]().union(*(e.assigned for e in self._starters))
        replaced = {name for name in replaced if not self._is_final(search, name)}
        for name in unset:
            self._track(search, name)
        return [
            each
            for each in self._running
            if each.assigned & unset
            or (each in self._starters and (each.assigned & replaced or each.may_extend(search)))
        ]

    def find_unexplained_attributes(self, search: _WideSearch) -> list[Variable]:
        """Return the missing attributes of the app that no known code assigns."""
        return [e for name in search.missing - self._assigned for e in self._track(search, name)]


def _is_periodic(task: Any) -> bool:
    """Return whether a task comes from ``app.timer`` or ``app.crontab``, which often report."""
    while type(task) is FunctionType:
        if task.__code__.co_qualname.startswith(("App.timer.", "App.crontab.")):
            return True
        task = vars(task).get("__wrapped__")
    return False


class _Store(NamedTuple):
    """An instruction that assigns something other than None to a variable."""

    name: str
    code: CodeType
    offset: int


class _Effects(NamedTuple):
    """What `scan_bytecode` does not say about a code object.

    Fields:
        assigned: The attributes and the variables of other scopes that it assigns.
        stores: The instructions that do so.
        only_stored: The attribute and global names that it assigns, but never reads.
        topic_prefixes: The literal start of each topic name that it sends to.
        app_paths: The attributes that follow ``.app``, whichever object has that attribute.
    """

    assigned: set[str]
    stores: set[_Store]
    only_stored: set[str]
    topic_prefixes: set[str]
    app_paths: list[list[str]]


@lru_cache(maxsize=ITEMS_MAX)
def _scan_effects(code: CodeType) -> _Effects:
    found = _Effects(set(), set(), set(), set(), [])
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for index, (before, each, after) in enumerate(zip(steps, steps[1:], steps[2:], strict=False)):
        is_nonlocal = each.opname == "STORE_DEREF" and each.argval in code.co_freevars
        if is_nonlocal or each.opname in ("STORE_ATTR", "STORE_GLOBAL"):
            found.assigned.add(each.argval)
            if not _assigns_none(steps, index + 1):
                found.stores.add(_Store(each.argval, code, each.offset))
        elif each.opname == "LOAD_ATTR" and (
            f"{before.argrepr}.{each.argval}".lower().endswith(
                ("app.send", "app.topic", "event.send", ".forward", ".echo")
            )
        ):
            found.topic_prefixes.add(str(after.argval) if after.opname == "LOAD_CONST" else "")
        if before.argval == "app" and each.opname == "LOAD_ATTR":
            found.app_paths.append([e.argval for e in (each, after) if e.opname == "LOAD_ATTR"])
    read = {str(each.argval) for each in steps if not each.opname.startswith("STORE_")}
    found.only_stored.update(found.assigned - read)
    if "setattr" in code.co_names:
        found.assigned.update(each for each in code.co_consts if type(each) is str)
    return found


def _assigns_none(steps: Sequence[dis.Instruction], store: int) -> bool:
    """Return whether the instruction at the index ``store`` assigns the constant None."""
    index = store - 1
    if steps[store].opname == "STORE_ATTR":  # The object is loaded after the value.
        while steps[index].opname == "LOAD_ATTR":
            index -= 1
        index -= 1
    return (steps[index].opname, steps[index].argval) == ("LOAD_CONST", None)


def _can_join(name: str, parts: Collection[str], count: int = _NAME_PARTS_MAX) -> bool:
    """Return whether ``name`` consists of at most ``count`` of the ``parts``."""
    rests = (name[end:] for end in range(1, len(name)) if name[:end] in parts)
    return name in parts or (count > 1 and any(_can_join(e, parts, count - 1) for e in rests))


class _WideSearch(CodeSearch):
    """A finished search that has also entered libraries, and noted what may change later.

    Attributes:
        variables: The names of the application's variables and attributes that the code reads.
        unset: The variables that do not exist yet, or are None although their attributes are used.
        missing: The attributes of the app that do not exist yet. Any code may assign them, whereas
            other missing names usually belong to a feature that is switched off.
        owners: Maps variables to their objects, each with whether it is a function's scope.
        assigned: The attributes and the variables of other scopes that the code assigns.
        stores: The instructions that do so.
        registries: The ids of the reached objects to which other code could add a handler.
    """

    def __init__(
        self, app: Any, roots: Sequence[Any], tables: Iterable[Any], *, follows_stores: bool = True
    ) -> None:
        """Without ``follows_stores``, assigning to an attribute does not lead to its value."""
        super().__init__(roots[0], tables)
        self._follows_stores = follows_stores
        self._function: FunctionType | None = None
        self.owners = defaultdict[str, list[tuple[Any, bool]]](list)
        self.stores: set[_Store] = set()
        self.missing, self.unset, self.assigned = set[str](), set[str](), set[str]()
        self.variables: set[str] = set()
        self.registries: set[int] = set()
        self.roots = roots
        self._app = app
        self._topic_prefixes: set[str] = set()
        self._codes: set[CodeType] = set()
        self._cells: set[str] = set()
        self._held: dict[int, Any] = {}
        self._waiting += roots
        self.found = self._drain()
        self.is_complete = all(type(e) in _DATA or id(e) in self._seen for e in self._waiting)
        if "agents" in self.names:
            self.found += [each for name, each in app.agents.items() if name in self._strings]
        if self.names & _REFLECTION:
            self._add_names(self._strings)
        self.found += self.run()

    def may_extend(self, other: _WideSearch) -> bool:
        """Return whether this code may add a handler to something that ``other`` reads."""
        shared = self.registries & other.registries
        if not self._has_handler:  # It only shares something like a client or a logger.
            shared &= self._seen.keys()
        return bool(shared)

    @cached_property
    def _has_handler(self) -> bool:
        """Whether the code has a function or an object of its own to give to a library."""
        objects = (each for each in self._seen.values() if not callable(each))
        return len(self._codes) > 1 or any(map(self._is_own, objects))

    def may_send_by_name(self, topic: str) -> bool:
        return topic.startswith((*self._topic_prefixes,)) and _can_join(topic, self._strings)

    def _visit_function(self, function: FunctionType, receiver: Any = None) -> None:
        wrapped, module = vars(function).get("__wrapped__"), function.__globals__.get("__name__")
        if wrapped is not None and self._is_library(module):  # `wraps` has replaced `__module__`.
            self._waiting.append(self._bind(wrapped, receiver))
            self._enter_library(function.__closure__)
        else:
            self._function = function
            super()._visit_function(function, receiver)

    def _visit_code(
        self, code: CodeType, scope: Mapping[str, Any], bound: Mapping[str, Any]
    ) -> None:
        effects = _scan_effects(code)
        unread = () if self._follows_stores else effects.only_stored - self.names
        super()._visit_code(code, scope, bound)
        self.names.difference_update(unread)
        if code.co_name != "__init__" or "app" in code.co_names:  # Otherwise the object is new.
            self.assigned |= effects.assigned
            self.stores |= effects.stores
        self._topic_prefixes |= effects.topic_prefixes
        self._codes.add(code)
        self._cells.update(code.co_cellvars)
        summary = scan_bytecode(code)
        if "app" in code.co_names or "app" in code.co_varnames:  # Events and streams have it.
            self._waiting.append(self._app)
        for name, *rest in effects.app_paths:  # It may be a record's field, so nothing is missing.
            self._note_read(name, getattr_static(self._app, name, None), is_used=bool(rest))
            self.owners[name].append((self._app, False))
            if name == "conf":  # Programs add their own attributes to Faust's settings.
                self.variables.update(rest)
                self._waiting += map(vars(self._app.conf).get, rest)
        for name, *path in summary.loads:
            if scope and name not in self._cells:
                self._note_read(name, scope.get(name, _MISSING), is_used=bool(path))
                self.owners[name].append((self._function, True))

    def _note_read(self, name: str, value: Any, *, is_used: bool) -> None:
        self.variables.add(name)
        if value is _MISSING or (value is None and is_used):
            self.unset.add(name)

    def _resolve(self, value: Any, path: Sequence[str]) -> Any:
        """Follow a path; if its rest is computed, return the last object instead of nothing."""
        for count, name in enumerate(path, 1):
            cls: type[Any] = type(value)
            if (found := super()._resolve(value, [name])) is value:
                self.variables.update(() if value is None else [name])
                break
            if self._has_variables(value):
                attribute = getattr_static(value, name, _MISSING)
                self._note_read(name, attribute, is_used=count < len(path))
                self.owners[name].append((value, False))
                if attribute is _MISSING and value is self._app:
                    self.missing.add(name)
            elif found is None and cls is dict:
                self.registries.add(id(value))
            elif found is None:
                return value
            if name == "__subclasses__" and issubclass(cls, type):
                return type.__subclasses__(value)
            value = found
        return value

    def _has_variables(self, value: Any) -> bool:
        """Return whether the application decides which attributes an object has."""
        cls: type[Any] = type(value)
        if cls is ModuleType:
            return not self._is_library(value.__name__) and "__getattr__" not in vars(value)
        if issubclass(cls, (AppT, SimpleNamespace)):
            return True
        if hasattr(cls, "get"):  # In a path, ``get("name")`` looks like an attribute.
            return False
        return cls is not MethodType and self._is_own(value)

    def _list_items(self, value: Any) -> list[Any]:
        items, counts = list[Any](), Counter[type]()
        for each in islice(gc.get_referents(value), ITEMS_MAX):
            counts[type(each)] += 1
            if callable(each) or counts[type(each)] <= _ITEMS_PER_TYPE_MAX:
                items.append(each)
        if issubclass(type(value), (dict, list, set, deque, ContextVar, asyncio.Future)) and (
            not items or not counts.keys() <= {str, bytes, int, float, bool}
        ):
            self.registries.add(id(value))
        return items

    def _visit(self, value: Any) -> None:
        cls: type[Any] = type(value)
        super()._visit(value)
        if cls is FunctionType:
            self._add_attributes(vars(value))
        if issubclass(cls, (*CONTAINERS, *_PROCESS_WIDE, type, SimpleNamespace)):
            return
        if not self._is_own(value):
            self._enter_library(value)
        elif cls is not FunctionType:  # A base class from a library reads the attributes it names.
            self._visit_class(cls)
            bases = [e for e in cls.__mro__ if self._is_library(e.__module__)]
            members = [e for base in bases for e in vars(base).values() if type(e) is FunctionType]
            names = {name for each in members for name in each.__code__.co_names}
            for name in sorted(names & self._unnamed.keys()):
                self._enter_library(self._bind(getattr_static(value, name, None), value))

    def _is_own(self, value: Any) -> bool:
        """Return whether a function, class or object is the application's, not a library's."""
        value = value.__func__ if type(value) is MethodType else value
        cls: type[Any] = type(value)
        owner = value if issubclass(cls, (FunctionType, type)) else cls
        return not self._is_library(str(getattr(owner, "__module__", None) or "builtins"))

    def _enter_library(self, start: Any) -> None:
        """Add the application's objects that an object or function of a library holds."""
        waiting, limit = deque([start]), len(self._held) + _HELD_OBJECTS_MAX
        while waiting and len(self._held) < limit:
            if id(value := waiting.popleft()) in self._held:
                continue
            self._held[id(value)] = value
            cls: type[Any] = type(value)
            if cls is str or cls is int:
                continue
            with suppress(Exception):  # For example, the target of a weak proxy is gone.
                is_end = issubclass(cls, (AppT, AgentT, ChannelT, WindowWrapperT))
                if is_end or id(value) in self._tables:
                    self._waiting.append(value)
                elif self._is_own(value):
                    self._waiting += [value, *self._list_methods(value)]
                elif not issubclass(cls, (*_PROCESS_WIDE, type)):
                    waiting += self._list_held(value)

    def _list_methods(self, value: Any) -> list[Any]:
        bases = [each for each in type(value).__mro__ if self._is_own(each)]
        members = [e for base in bases for n, e in vars(base).items() if not n.startswith("_")]
        return [self._bind(each, value) for each in members if type(each) is FunctionType]

    def _list_held(self, value: Any) -> list[Any]:
        cls: type[Any] = type(value)
        if str(cls.__module__).startswith(("onceflow.", "faust.")):
            return []
        if cls is FunctionType:  # A library may keep its subscribers in a global variable.
            module = value.__module__
            is_known = is_known_library_module(module) or module.startswith("onceflow.")
            names = () if is_known else value.__code__.co_names
            return [value.__closure__, *map(value.__globals__.get, names)]
        if cls is ContextVar:
            self.registries.add(id(value))
            return [value.get(None), *gc.get_referents(value)]
        if issubclass(cls, weakref.ref):
            return [value()]
        if cls in weakref.ProxyTypes:
            return [value.__repr__.__self__]
        attributes: dict[str, Any] = {}
        with suppress(AttributeError):
            attributes = object.__getattribute__(value, "__dict__")
        return [*attributes.values(), *(e for e in self._list_items(value) if e is not attributes)]
