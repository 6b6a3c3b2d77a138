"""Imports a fresh copy of the application for each simulated worker process.

The application's sinks are replaced with simulated databases.

All simulated processes share one interpreter, but each has separate copies of the application's
modules. So a global variable exists once per process, and is lost in a crash. While a thread of a
process runs, `sys.modules` contains that process's copies. Imports inside functions therefore find
the right copy too.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from onceflow.engine.adapter.worker import import_app
from onceflow.engine.serde.offline_kafka_sink import OfflineRecordSerializer
from onceflow.errors import SerializationError
from onceflow.monkey_patching import Patch, find_import_spec_with_patch
from onceflow.operate.simulation.source_line_attribution import UserCodeDetector
from onceflow.operate.target_app import prepare_runtime
from onceflow.simulation.scheduler import Scheduler, SimulatedProcess
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from onceflow.sinks.kafka.sink import Kafka
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import EncodedRows, Participant


class _SimulatedProcessModules(NamedTuple):
    """One simulated process's copies of the application's modules and Faust models."""

    modules: dict[str, ModuleType]
    models: dict[str, type]


class AppModuleIsolator:
    """An import hook that gives each simulated process its own copy of the app's modules.

    The hook also patches libraries when they are imported.

    Args:
        code: A detector that distinguishes the application's modules from those of libraries.
        patches: Maps a module's name to a function that patches the module as soon as it is
            imported.
    """

    def __init__(self, code: UserCodeDetector, patches: Mapping[str, Patch]) -> None:
        self._code = code
        self._patches = patches
        self._names: dict[str, None] = {}
        self._models: dict[str, type] = import_module("faust.models.base").registry
        self._owner: SimulatedProcess | None = None
        self._namespaces: dict[SimulatedProcess, _SimulatedProcessModules] = {}
        for name in patches.keys() & sys.modules.keys():
            patches[name](sys.modules[name])
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, _: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        """Remember the name of a module that Python is about to import.

        The names are used later to find the application's modules in `sys.modules`. The method
        normally returns None, so that the import continues as usual.

        Some libraries must be patched. For these, the method returns a spec that applies the
        patch, and does not remember the name.
        """
        if name in self._patches and (
            spec := find_import_spec_with_patch(name, path, self._patches[name])
        ):
            return spec
        self._names[name] = None
        return None

    def get_app_modules(self) -> dict[str, ModuleType]:
        """Return the application's modules that are loaded for the current simulated process."""
        loaded = {name: sys.modules[name] for name in self._names if name in sys.modules}
        own = {name: module for name, module in loaded.items() if self._is_app_module(module)}
        self._names = dict.fromkeys([*own, *(self._names.keys() - loaded.keys())])
        return own

    def switch_to_process(self, process: SimulatedProcess) -> None:
        """Put this simulated process's copies of the application's modules into `sys.modules`."""
        if process is self._owner or process not in self._namespaces:
            return
        modules = self.get_app_modules()
        if self._owner is not None:
            self._namespaces[self._owner] = _SimulatedProcessModules(modules, dict(self._models))
        for name in modules:
            del sys.modules[name]
        self._owner, namespace = process, self._namespaces[process]
        sys.modules.update(namespace.modules)
        self._models.update(namespace.models)
        self._names = dict.fromkeys(namespace.modules)

    def start_empty_namespace(self, process: SimulatedProcess) -> None:
        """Switch to ``process`` with no application modules loaded, as after a fresh start."""
        self._namespaces[process] = _SimulatedProcessModules({}, {})
        self.switch_to_process(process)

    def _is_app_module(self, module: ModuleType) -> bool:
        attributes: dict[str, Any] = vars(module) if hasattr(module, "__dict__") else {}
        if file := attributes.get("__file__"):
            return file.endswith(".py") and self._code.has_file(file)
        return any(self._code.has_file(f"{each}/") for each in attributes.get("__path__", ()))


class _SimulatedCustomSinkDatabase(SimulatedDatabase):
    """A simulated database that stands in for a user-defined sink.

    It accepts any value. A value that is not a valid row is stored as ``{"value": value}``.
    """

    def encode(self, value: object) -> EncodedRows:
        try:
            return super().encode(value)
        except SerializationError:
            return super().encode({"value": value})


class _SimulatedKafkaSink(SimulatedOutboxSink):
    """Stores the records of a Kafka sink as rows, with the parts that are compared for topics."""

    def __init__(
        self, database: SimulatedDatabase, name: str, serializer: OfflineRecordSerializer
    ) -> None:
        super().__init__(database, name)
        self._serializer = serializer

    def encode(self, value: object) -> EncodedRows:
        records = self._serializer.serialize(value)
        return super().encode(
            [{"key": each.key, "value": each.value, "headers": each.headers} for each in records]
        )


class SimulatedAppFactory:
    """Creates a fresh copy of the application for each simulated worker process.

    Attributes:
        databases: Maps each sink's name to the simulated database that replaces the sink.
    """

    def __init__(self, app_path: str, scheduler: Scheduler, modules: AppModuleIsolator) -> None:
        self.databases: dict[str, SimulatedDatabase] = {}
        self._app_path = app_path
        self._scheduler = scheduler
        self._modules = modules
        scheduler.on_switch.append(modules.switch_to_process)

    def create_app(self) -> Any:
        """Import a fresh copy of the application for the current simulated process.

        Simulated databases replace the application's sinks, so the real sinks are never opened.
        """
        self._modules.start_empty_namespace(self._scheduler.current)
        app = import_app(self._app_path)
        runtime = prepare_runtime(app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"state_history": "off", "after": None}
        )
        replacements: dict[int, Any] = {}
        for agent in app.agents.values():
            for sinks in (agent.participants, agent.outbox_sinks):
                for sink in sinks:
                    replacements.setdefault(id(sink), self._create_model_sink(app, sink))
                sinks[:] = [replacements[id(sink)] for sink in sinks]
        return app

    def _create_model_sink(
        self, app: Any, sink: Participant | OutboxSink
    ) -> Participant | OutboxSink:
        if sink.name not in self.databases:
            is_custom = not type(sink).__module__.startswith("onceflow.")
            kind = _SimulatedCustomSinkDatabase if is_custom else SimulatedDatabase
            self.databases[sink.name] = kind(self._scheduler, sink.label or sink.name)
        database = self.databases[sink.name]
        if isinstance(sink, Participant):
            return database.sink("two_phase", sink.name)
        if isinstance(sink, Kafka):
            return _SimulatedKafkaSink(database, sink.name, OfflineRecordSerializer(app, sink))
        return database.sink("outbox", sink.name)


def allow_duplicate_metrics(module: Any) -> None:
    """Disable Prometheus registration, so that a metric can be defined more than once.

    Each simulated worker imports the application again, and so redefines its metrics.
    """

    def skip_registration(_: object) -> None:
        """Ignore a request to register a Prometheus collector."""

    module.REGISTRY.register = skip_registration
