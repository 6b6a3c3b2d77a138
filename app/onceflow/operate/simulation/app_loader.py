"""Imports the application afresh for each simulated process, and replaces its sinks.

All simulated processes share one interpreter. So that a variable exists once per process and is
lost in a crash, each process has its own copies of the application's modules. They are in
`sys.modules` while a thread of that process runs, which also serves imports inside functions.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from onceflow.engine.adapter.worker import find_app
from onceflow.errors import SerializationError
from onceflow.operate.simulation.call_sites import UserCode
from onceflow.operate.target import runtime_in
from onceflow.patching import Patch, patching_spec
from onceflow.simulation.scheduler import Process, Scheduler
from onceflow.simulation.sinks import Database
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import EncodedRows, Participant


class _Namespace(NamedTuple):
    """The modules of the application in one process, and its entries in Faust's model registry."""

    modules: dict[str, ModuleType]
    models: dict[str, type]


class ProcessModules:
    """An import hook that separates the application's modules by process, and patches libraries.

    Args:
        code: Identifies the modules of the application.
        patches: By module name, a function that is applied as soon as that module is imported.
    """

    def __init__(self, code: UserCode, patches: Mapping[str, Patch]) -> None:
        self._code = code
        self._patches = patches
        self._names: dict[str, None] = {}
        self._models: dict[str, type] = import_module("faust.models.base").registry
        self._owner: Process | None = None
        self._namespaces: dict[Process, _Namespace] = {}
        for name in patches.keys() & sys.modules.keys():
            patches[name](sys.modules[name])
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, _: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        """Note a module of the application, or arrange for a library to be patched."""
        if name in self._patches and (spec := patching_spec(name, path, self._patches[name])):
            return spec
        self._names[name] = None
        return None

    def current(self) -> dict[str, ModuleType]:
        """Return the modules of the application in the process that ran last."""
        loaded = {name: sys.modules[name] for name in self._names if name in sys.modules}
        own = {name: module for name, module in loaded.items() if self._is_own(module)}
        self._names = dict.fromkeys([*own, *(self._names.keys() - loaded.keys())])
        return own

    def switch(self, process: Process) -> None:
        """Exchange the modules of the process that ran last for those of another one."""
        if process is self._owner or process not in self._namespaces:
            return
        modules = self.current()
        if self._owner is not None:
            self._namespaces[self._owner] = _Namespace(modules, dict(self._models))
        for name in modules:
            del sys.modules[name]
        self._owner, namespace = process, self._namespaces[process]
        sys.modules.update(namespace.modules)
        self._models.update(namespace.models)
        self._names = dict.fromkeys(namespace.modules)

    def begin(self, process: Process) -> None:
        """Let the running process start without any module of the application."""
        self._namespaces[process] = _Namespace({}, {})
        self.switch(process)

    def _is_own(self, module: ModuleType) -> bool:
        attributes: dict[str, Any] = vars(module) if hasattr(module, "__dict__") else {}
        if file := attributes.get("__file__"):
            return file.endswith(".py") and self._code.has_file(file)
        return any(self._code.has_file(f"{each}/") for each in attributes.get("__path__", ()))


class _AnyValueDatabase(Database):
    """Takes the place of a custom sink, which may accept values that are not rows."""

    def encode(self, value: object) -> EncodedRows:
        try:
            return super().encode(value)
        except SerializationError:
            return super().encode({"value": value})


class Program:
    """Creates the application for each worker process.

    Attributes:
        databases: The model database that replaces each sink, by the name of the sink.
    """

    def __init__(self, app_path: str, scheduler: Scheduler, modules: ProcessModules) -> None:
        self.databases: dict[str, Database] = {}
        self._app_path = app_path
        self._scheduler = scheduler
        self._modules = modules
        scheduler.on_switch.append(modules.switch)

    def make_app(self) -> Any:
        """Import the application into the running process. Its real sinks are never opened."""
        self._modules.begin(self._scheduler.current)
        app = find_app(self._app_path)
        runtime = runtime_in(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"keep_past": "off", "after": None}
        )
        replacements: dict[int, Any] = {}
        for agent in app.agents.values():
            for sinks in (agent.participants, agent.outbox_sinks):
                for sink in sinks:
                    replacements.setdefault(id(sink), self._replacement(sink))
                sinks[:] = [replacements[id(sink)] for sink in sinks]
        return app

    def _replacement(self, sink: Participant | OutboxSink) -> Participant | OutboxSink:
        if sink.name not in self.databases:
            is_custom = not type(sink).__module__.startswith("onceflow.")
            kind = _AnyValueDatabase if is_custom else Database
            self.databases[sink.name] = kind(self._scheduler, sink.label or sink.name)
        database = self.databases[sink.name]
        if isinstance(sink, Participant):
            return database.sink("two_phase", sink.name)
        return database.sink("outbox", sink.name)


def allow_duplicate_metrics(module: Any) -> None:
    """Let each copy of a module register its Prometheus metrics, by registering none of them."""

    def register(_: object) -> None:
        """Do nothing."""

    module.REGISTRY.register = register
