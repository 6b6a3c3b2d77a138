"""Finds the tables and topics that a function names, before it has processed a record.

A hint lets a table wait for a topic from the first start on. Without it, a rare branch could first
use the table after its windows have closed, and the worker would have to stop. A missing hint
proves nothing: `possible_uses` bounds what else the code may use, and `edge_observer` sees every
actual use.

A wrong hint delays a table, so two methods of one object must not get each other's tables. A path
such as ``self.ledger.book`` is therefore followed exactly. Of an object that is passed on as a
whole, only the attributes that some code names are followed.
"""

from __future__ import annotations

import builtins
import gc
import sys
import sysconfig
from collections import ChainMap, UserDict, UserList, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial, partialmethod, singledispatchmethod
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from inspect import getattr_static
from itertools import pairwise, product
from types import (
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from faust.types import AgentT, AppT, TopicT
from faust.types.tables import TableManagerT, WindowWrapperT

from onceflow.engine.topology.agent_inspection import (
    get_function_scope,
    iter_code_objects,
    scan_bytecode,
)

_OBJECTS_MAX: Final = 100_000
"""The number of objects after which a search ends. Code may refer to a large cache."""

_GUESSED_OBJECTS_MAX: Final = 300
"""How many more objects are searched for ``getattr`` calls, which could lead anywhere."""

ITEMS_MAX: Final = 10_000
"""The number of items that are searched in one collection."""

CONTAINERS: Final = (
    *(dict, list, tuple, set, frozenset, deque, MappingProxyType),
    *(ChainMap, UserDict, UserList, singledispatchmethod),
    *(MethodType, partial, partialmethod, property, cached_property, staticmethod, classmethod),
)
_ENDS: Final = (TableManagerT, AgentT, TopicT, WindowWrapperT)
_PLAIN_TYPES: Final = frozenset({bytes, int, float, bool, type(None)})
FRAMEWORKS: Final = ("faust.", "mode.", "onceflow.engine.", "onceflow.sinks.")
_LIBRARY_PATHS: Final = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))

_LOOKUP_FUNCTIONS: Final = (
    import_module,
    *map(vars(builtins).get, ("eval", "exec", "globals", "__import__")),
)
"""The functions with which code can find a table by a string, besides ``app.tables``."""

_LOOKUP_FUNCTION_IDS: Final = frozenset(map(id, _LOOKUP_FUNCTIONS))


def find_reachable_objects(function: Any, known: Iterable[Any]) -> list[Any]:
    """Return the tables, topics and agents that a function names, also through other code.

    ``known`` has all tables and aggregates of the application.
    """
    return CodeSearch(function, known).run()


def may_call(function: Any, *prefixes: str) -> bool:
    """Return whether a function, or code that it names, has a name with one of these prefixes."""
    return any(name.startswith(prefixes) for name in find_names(function))


def find_names(function: Any) -> frozenset[str]:
    """Return the global and attribute names in a function, and in the code that it names."""
    search = CodeSearch(function, ())
    search.run()
    return frozenset(search.names)


def _find_spec(module: str) -> ModuleSpec | None:
    """Find a module's file. Unlike `importlib.util.find_spec`, this imports no package."""
    package = module.rpartition(".")[0]
    if not package:
        return PathFinder.find_spec(module)
    paths = getattr(sys.modules.get(package), "__path__", None)
    if paths is None and (parent := _find_spec(package)):
        paths = parent.submodule_search_locations
    return PathFinder.find_spec(module, paths) if paths else None


class CodeSearch:
    """A breadth-first search through the objects that application code names."""

    def __init__(self, function: Any, known: Iterable[Any]) -> None:
        module = getattr(getattr(function, "func", function), "__module__", "")
        self._package = str(module).partition(".")[0]
        self._tables = {id(each): each for each in known}
        self._waiting: deque[Any] = deque([function])
        self.names = {"__wrapped__"}
        self._name_parts: list[str] = []
        """The strings from which code may build the argument of ``getattr``."""
        self._methods: dict[tuple[int, int], MethodType] = {}
        self._seen: dict[int, Any] = {}
        self._modules: set[str] = set()
        self._libraries: dict[str | None, bool] = {}
        self._has_lookup = False
        self._strings: set[str] = set()
        self._unnamed = defaultdict[str, list[Any]](list)
        """The attributes that have been met, but that no code has named so far."""

    def run(self) -> list[Any]:
        found = self._drain()
        if "getattr" in self.names:  # Literal parts of the name narrow the choice down.
            matching = [
                e for e in self._unnamed if any(part in str(e) for part in self._name_parts)
            ]
            for name in matching or [e for e in self._unnamed if not str(e).startswith("__")]:
                self._waiting += self._unnamed.pop(name)
            found += self._drain(len(self._seen) + _GUESSED_OBJECTS_MAX)
        are_apps = (issubclass(type(each), AppT) for each in self._seen.values())
        if self._has_lookup or ("tables" in self.names and any(are_apps)):
            named = [each for each in self._tables.values() if each.name in self._strings]
            found += named or self._tables.values()
        return found

    def _drain(self, objects_max: int = _OBJECTS_MAX) -> list[Any]:
        found, seen = list[Any](), self._seen
        while self._waiting and len(seen) < objects_max:
            value = self._waiting.popleft()
            if id(value) not in seen and type(value) not in _PLAIN_TYPES:
                seen[id(value)] = value
                if type(value) is str:
                    self._strings.add(value)
                    continue
                with suppress(Exception):  # An object that resists inspection gives no hint.
                    if id(value) in self._tables or issubclass(type(value), (AgentT, TopicT)):
                        found.append(value)
                    else:
                        self._visit(value)
        return found

    def _visit(self, value: Any) -> None:
        cls: type[Any] = type(value)  # isinstance() would evaluate lazy proxies
        if cls is tuple:
            self._waiting += self._list_items(value)
        elif id(value) in _LOOKUP_FUNCTION_IDS or issubclass(cls, TableManagerT):
            self._has_lookup = True
        elif cls is FunctionType:
            self._visit_function(value)
        elif cls is MethodType and type(value.__func__) is FunctionType:
            self._visit_function(value.__func__, value.__self__)
        elif issubclass(cls, WindowWrapperT):
            self._waiting.append(value.table)
        elif issubclass(cls, ModuleType):
            self._add_attributes({} if self._is_library(value.__name__) else vars(value))
        elif issubclass(cls, type):
            self._visit_class(value)
        elif issubclass(cls, AppT) or not str(cls.__module__).startswith(FRAMEWORKS):
            self._visit_instance(value, cls)

    def _visit_class(self, cls: type[Any]) -> None:
        if not self._is_library(cls.__module__):
            self._waiting += cls.__bases__
            self._waiting += [
                each
                for name, each in vars(cls).items()
                if name.startswith("__") and name not in ("__init__", "__post_init__")
                if type(each) is FunctionType
            ]
            self._add_attributes(vars(cls))

    def _visit_instance(self, value: Any, cls: type[Any]) -> None:
        self._waiting.append(cls)
        if issubclass(cls, CONTAINERS):
            self._waiting += self._list_items(value)
        with suppress(AttributeError):
            self._add_attributes(object.__getattribute__(value, "__dict__"))
        for name in [each for base in cls.__mro__ for each in vars(base).get("__slots__", ())]:
            with suppress(AttributeError):
                self._add_attributes({name: object.__getattribute__(value, name)})

    def _list_items(self, value: Any) -> list[Any]:
        return gc.get_referents(value)[:ITEMS_MAX]

    def _visit_function(self, function: FunctionType, receiver: Any = None) -> None:
        scope, own = get_function_scope(function), function.__code__
        if (wrapped := vars(function).get("__wrapped__")) is not None:
            self._waiting.append(self._bind(wrapped, receiver))
        elif (
            not own.co_argcount or "super" in own.co_names or self._is_library(function.__module__)
        ):
            self._waiting.append(receiver)
        if self._is_library(function.__module__):  # It may be the wrapper of a decorator.
            self._waiting += map(scope.get, own.co_freevars)
            return
        bound = dict.fromkeys(own.co_varnames[: min(1, own.co_argcount)], receiver)
        self._waiting += [function.__defaults__, function.__kwdefaults__]
        for code in iter_code_objects(own):
            self._visit_code(code, ChainMap(bound, scope, builtins.__dict__), bound)
            self._add_imports(code, function.__module__)
        self._add_names(self.names)

    def _add_names(self, names: Iterable[str]) -> None:
        """Follow the attributes with these names that have been met so far."""
        for name in sorted(self._unnamed.keys() & names):
            self._waiting += self._unnamed.pop(name)

    def _visit_code(
        self, code: CodeType, scope: Mapping[str, Any], bound: Mapping[str, Any]
    ) -> None:
        summary = scan_bytecode(code)
        loaded = [self._load(code, scope, path) for path in summary.loads]
        loaded += [self._load(code, bound, path) for path in summary.local_loads]
        constructors = [each.__init__ for each in loaded if issubclass(type(each), type)]
        self._waiting += [*loaded, *constructors, code.co_consts]
        self.names.update(code.co_names)
        self._has_lookup |= any(("app", "tables") in pairwise(e) for e in summary.local_loads)
        if "getattr" in code.co_names:
            self._name_parts += [each for each in code.co_consts if type(each) is str and each[1:]]

    def _load(self, code: CodeType, scope: Mapping[str, Any], path: Sequence[str]) -> Any:
        """Return the object to which a dotted name in ``code`` leads."""
        del code
        return self._resolve(scope.get(path[0]), path[1:])

    def _resolve(self, value: Any, path: Sequence[str]) -> Any:
        """Follow attributes and dict keys as far as is possible without running code."""
        for name in path:
            cls: type[Any] = type(value)
            if cls is dict and name in value:
                value = value[name]
                continue
            if value is None or issubclass(cls, (*CONTAINERS, *_ENDS)) or id(value) in self._tables:
                break
            if (found := getattr_static(value, name, None)) is None:
                is_dynamic = hasattr(cls, "__getattr__") or hasattr(cls, "__getitem__")
                return value if is_dynamic else None
            if type(found) is MemberDescriptorType:
                value = getattr(value, name, None)
            elif type(found) is classmethod:
                value = self._bind(found.__func__, value)
            elif getattr_static(cls, name, None) is found:
                value = self._bind(found.fget if type(found) is property else found, value)
            else:
                value = found
        return value

    def _bind(self, member: Any, receiver: Any) -> Any:
        """Return a class's member as its instance ``receiver`` sees it."""
        if receiver is None or not hasattr(type(member), "__get__"):
            return member
        if type(member) is not FunctionType:
            return member, receiver
        return self._methods.setdefault((id(member), id(receiver)), MethodType(member, receiver))

    def _add_imports(self, code: CodeType, importer: str) -> None:
        """Add the modules that the absolute or relative imports in ``code`` may mean."""
        parents = importer.split(".")
        for name, depth in product(scan_bytecode(code).imports, range(len(parents) + 1)):
            module = ".".join([*parents[:depth], name]).rstrip(".")
            if module and self._add_module(module):
                for each in code.co_names:
                    self._add_module(f"{module}.{each}")

    def _add_module(self, name: str) -> bool:
        """Add a module without importing it. Return whether it is new, and the application's."""
        if name in self._modules or self._is_library(name):
            return False
        self._modules.add(name)
        self._waiting.append(sys.modules.get(name))
        if name in sys.modules or (spec := _find_spec(name)) is None:
            return name in sys.modules
        if isinstance(spec.loader, SourceFileLoader) and (module := spec.loader.get_code(name)):
            for code in iter_code_objects(module):
                self._visit_code(code, {}, {})
                self._add_imports(code, name)
        return True

    def _add_attributes(self, attributes: Mapping[str, Any]) -> None:
        for name, value in [*attributes.items()]:
            (self._waiting if name in self.names else self._unnamed[name]).append(value)

    def _is_library(self, module: str | None) -> bool:
        if module not in self._libraries:
            self._libraries[module] = self._belongs_to_library(module)
        return self._libraries[module]

    def _belongs_to_library(self, module: str | None) -> bool:
        package = (module or "builtins").partition(".")[0]
        if package in sys.stdlib_module_names or f"{module}.".startswith(FRAMEWORKS):
            return True
        spec = None if package in sys.modules else _find_spec(package)
        path = str(spec.origin if spec else getattr(sys.modules.get(package), "__file__", ""))
        return package != self._package and (
            package == "onceflow" or path.startswith(_LIBRARY_PATHS)
        )
