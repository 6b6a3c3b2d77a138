"""The entry point of the processes that import the application. Each performs one task and ends."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import resource
import signal
import socket
import sys
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any, Final

import msgspec

from onceflow.engine.adapter.worker import find_app
from onceflow.engine.runtime.topology_description import topology_of
from onceflow.engine.serde.schema_codec import install_schema_formats, json_for_schemas
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.records.line_encoder import LineForm, LineWriter
from onceflow.operate.records.line_parser import Fields, Line
from onceflow.operate.simulation.app_loader import ProcessModules
from onceflow.operate.simulation.call_sites import Origins, UserCode, line_of, stack
from onceflow.operate.simulation.http_stub import HttpStub
from onceflow.operate.simulation.launcher import PRELOAD_VARIABLE, blocked, input_error
from onceflow.operate.simulation.protocol import InputFile, InputRecord, Inspect, Outcome, Request
from onceflow.operate.simulation.repeated_calls import CallLog
from onceflow.operate.simulation.results import input_topics
from onceflow.operate.simulation.sandbox import START_THREAD, Sandbox
from onceflow.operate.simulation.scenario import Scenario
from onceflow.operate.target import runtime_in
from onceflow.simulation.runner import run_directory
from onceflow.simulation.scheduler import Scheduler, SimulationError
from onceflow.simulation.simulation import Simulation

_HARMLESS_CALLERS: Final = frozenset({"platform", "ctypes", "uuid"})
"""Modules of the standard library that run a program to describe the system, and can do without."""

_KAFKA_CLIENTS: Final = frozenset({"Producer", "Consumer", "AdminClient"})

# The server imports these once, which saves each of its runs the time.
for _name in ("onceflow.engine.adapter.app", *os.environ.get(PRELOAD_VARIABLE, "").split()):
    import_module(_name)


class _Guard:
    """Installs the sandbox, and turns the operations that it blocks into findings.

    Attributes:
        scheduler: The scheduler of the run, which the first blocked operation ends.
    """

    def __init__(self, request: Request, outcome: Outcome) -> None:
        self.scheduler: Scheduler | None = None
        self._outcome = outcome
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        traceback_file = os.open(request.traceback_file, os.O_WRONLY | os.O_CREAT, 0o600)
        faulthandler.register(signal.SIGSYS, traceback_file, chain=True)
        sandbox = Sandbox()
        outcome.has_kernel_sandbox = sandbox.has_kernel_filter
        self.origins = Origins(UserCode(request.app_path))
        sandbox.on_attempt = self._on_attempt
        self._refuse_kafka_clients()
        asyncio.BaseEventLoop.getaddrinfo = _getaddrinfo

    def _on_attempt(self, operation: str) -> None:
        code = self.origins.code
        if operation == START_THREAD:
            if (frame := code.caller()) is not None:
                self._refuse(operation, frame)
            return
        # Libraries probe the system when they are imported, and expect that to fail at times.
        for frame in stack():
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            if code.has_file(frame.f_code.co_filename):
                break
            is_import = frame.f_code.co_name == "<module>" and package != "__main__"
            if is_import or package in _HARMLESS_CALLERS:
                return
        self._refuse(operation, code.innermost())

    def _refuse(self, operation: str, frame: FrameType | None) -> None:
        finding = blocked(operation, self.origins.at(frame and line_of(frame)))
        self._outcome.findings = self._outcome.findings or [finding]
        if self.scheduler is not None:
            self.scheduler.abort(OnceflowError(finding.summary))
        raise PermissionError(finding.summary)

    def _refuse_kafka_clients(self) -> None:
        """Refuse the application's own Kafka clients when they are created.

        librdkafka connects on background threads, where the kernel blocks it but no line is known.
        """
        code, refuse = self.origins.code, self._refuse

        def client(*_args: object, **_options: object) -> None:
            refuse("create its own Kafka client", code.innermost())

        class GuardedModule(ModuleType):
            def __getattribute__(self, name: str) -> Any:
                found = super().__getattribute__(name)
                if name in _KAFKA_CLIENTS and code.has_file(next(stack()).f_code.co_filename):
                    return type(name, (found,), {"__init__": client})
                return found

        for name in ("confluent_kafka", "confluent_kafka.admin"):
            import_module(name).__class__ = GuardedModule


async def _getaddrinfo(self: object, host: Any, port: Any, **options: Any) -> list[Any]:
    """Resolve a name on the caller's stack instead of in a pool, so that its line is known."""
    del self
    return socket.getaddrinfo(host, port, **options)


def perform(message: Any) -> Any:
    """Perform the task of a `Request`, and return its `Outcome`, both as plain JSON values."""
    request, outcome = msgspec.convert(message, Request), Outcome()
    guard = _Guard(request, outcome)
    discarded = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (1, 2):  # the application would print the same in every run
        os.dup2(discarded, descriptor)
    install_schema_formats()
    try:
        with json_for_schemas():
            if isinstance(request.task, Inspect):
                _inspect(request.app_path, request.task, guard.origins, outcome)
            else:
                with run_directory() as directory:
                    simulation = Simulation(request.task.seed, directory)
                    guard.scheduler = simulation.scheduler
                    arguments = (request.task, simulation, guard.origins, outcome)
                    simulation.run(Scenario(request.app_path, *arguments).run)
    except OnceflowError as error:
        outcome.error, outcome.exit_code = str(error), error.exit_code
    except SimulationError as error:
        outcome.error = str(error)
    outcome.modules = [
        name
        for name in sys.modules
        if name.startswith(("onceflow.", "faust.", "mode.")) and ".demo" not in name
    ]
    return msgspec.to_builtins(outcome)


def _inspect(app_path: str, task: Inspect, origins: Origins, outcome: Outcome) -> None:
    calls = CallLog(task.responses, origins, 0)
    ProcessModules(origins.code, HttpStub(calls.connect).patches())
    app = find_app(app_path)
    topology = topology_of(runtime_in(app))
    outcome.topics = input_topics(topology)
    for file in task.files:
        if file.topic not in topology.read_topics:
            raise ConfigError(
                f"The application does not read the topic {file.topic}. Nothing was simulated. "
                f"Its input topics are: {', '.join(outcome.topics) or 'none'}."
            )
        outcome.records += asyncio.run(_encoded(app, file))


async def _encoded(app: Any, file: InputFile) -> list[InputRecord]:
    form = LineForm(Fields(file.key, file.time), file.separator, file.null, file.has_headers)
    writer = LineWriter(app, file.topic, form)
    records: list[InputRecord] = []
    for number, text in file.lines:
        try:
            key, value, time_s, headers = await writer.record(Line(number, text))
        except ConfigError as error:
            raise input_error(error, file.name) from error
        timestamp_ms = None if time_s is None else round(time_s * 1000)
        source = f"{file.name}, line {number}"
        records.append(InputRecord(file.topic, key, value, timestamp_ms, [*headers], source))
    return records
