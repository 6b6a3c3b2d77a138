"""The entry point of a sandboxed process, which runs one simulation task and exits."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import resource
import signal
import socket
import sys
from datetime import UTC
from importlib import import_module
from io import BytesIO
from itertools import chain, islice
from types import FrameType, ModuleType
from typing import Any, Final

import msgspec

from onceflow.engine.adapter.worker import import_app
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.serde.schema_codec import install_schema_formats, use_json_for_schemas
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.records.input_line_encoder import LineFormat, LineToRecordEncoder
from onceflow.operate.records.input_line_reader import KeyTimeExtractor
from onceflow.operate.records.input_splitting import split_input
from onceflow.operate.simulation.duplicate_http_calls import HttpCallRecorder
from onceflow.operate.simulation.http_stub import HttpStub
from onceflow.operate.simulation.per_worker_app_import import AppModuleIsolator
from onceflow.operate.simulation.result_collection import list_input_topics
from onceflow.operate.simulation.sandbox import START_THREAD, Sandbox
from onceflow.operate.simulation.sandbox_launcher import (
    PRELOAD_VARIABLE,
    build_blocked_operation_finding,
)
from onceflow.operate.simulation.sandbox_messages import (
    RECORDS_MAX,
    InputFile,
    InputRecord,
    Inspect,
    SandboxTaskOutcome,
    SandboxTaskRequest,
)
from onceflow.operate.simulation.single_run import SimulationScenario
from onceflow.operate.simulation.source_line_attribution import (
    OperationOriginTracker,
    UserCodeDetector,
    format_frame_location,
    iter_stack_frames,
)
from onceflow.operate.target_app import prepare_runtime
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.scheduler import Scheduler, SimulationError
from onceflow.simulation.simulation import Simulation

_HARMLESS_CALLERS: Final = frozenset({"platform", "ctypes", "uuid"})
"""Standard library modules whose forbidden operations are not reported as findings.

These modules run external programs only to inspect the system. The sandbox blocks those
programs too, but the modules tolerate the failure.
"""

_KAFKA_CLIENTS: Final = frozenset({"Producer", "Consumer", "AdminClient"})

# The fork server imports these modules once, so that its runs need not.
for _name in ("onceflow.engine.adapter.app", *os.environ.get(PRELOAD_VARIABLE, "").split()):
    import_module(_name)


class _SandboxMonitor:
    """Installs the sandbox that keeps a simulated application away from real services.

    If the application attempts a forbidden operation, such as creating its own Kafka client,
    the operation raises `PermissionError`. The first such attempt is reported as a finding.

    Attributes:
        scheduler: The simulation's scheduler, which is aborted when an operation is blocked.
    """

    def __init__(self, request: SandboxTaskRequest, outcome: SandboxTaskOutcome) -> None:
        self.scheduler: Scheduler | None = None
        self._outcome = outcome
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        traceback_file = os.open(request.traceback_file, os.O_WRONLY | os.O_CREAT, 0o600)
        faulthandler.register(signal.SIGSYS, traceback_file, chain=True)
        sandbox = Sandbox()
        outcome.has_kernel_sandbox = sandbox.has_kernel_filter
        self.origins = OperationOriginTracker(UserCodeDetector(request.app_path))
        sandbox.on_attempt = self._on_restricted_operation
        self._block_kafka_clients()
        asyncio.BaseEventLoop.getaddrinfo = _getaddrinfo

    def _on_restricted_operation(self, operation: str) -> None:
        code = self.origins.code
        if operation == START_THREAD:
            if (frame := code.find_calling_frame()) is not None:
                self._block_operation(operation, frame)
            return
        # Libraries probe the system when they are imported, and expect that to fail at times.
        for frame in iter_stack_frames():
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            if code.has_file(frame.f_code.co_filename):
                break
            is_import = frame.f_code.co_name == "<module>" and package != "__main__"
            if is_import or package in _HARMLESS_CALLERS:
                return
        self._block_operation(operation, code.find_innermost_frame())

    def _block_operation(self, operation: str, frame: FrameType | None) -> None:
        finding = build_blocked_operation_finding(
            operation, self.origins.capture_origin(frame and format_frame_location(frame))
        )
        self._outcome.findings = self._outcome.findings or [finding]
        if self.scheduler is not None:
            self.scheduler.abort(OnceflowError(finding.summary))
        raise PermissionError(finding.summary)

    def _block_kafka_clients(self) -> None:
        """Make the application's code fail as soon as it creates a confluent-kafka client.

        onceflow's own code can still create clients.
        """
        # The kernel would block the connections anyway. But librdkafka connects on background
        # threads, so the finding could not name the application's line.
        code, refuse = self.origins.code, self._block_operation

        def reject_client_creation(*_args: object, **_options: object) -> None:
            refuse("create its own Kafka client", code.find_innermost_frame())

        class KafkaClientBlockingModule(ModuleType):
            def __getattribute__(self, name: str) -> Any:
                found = super().__getattribute__(name)
                if name in _KAFKA_CLIENTS and code.has_file(
                    next(iter_stack_frames()).f_code.co_filename
                ):
                    return type(name, (found,), {"__init__": reject_client_creation})
                return found

        for name in ("confluent_kafka", "confluent_kafka.admin"):
            import_module(name).__class__ = KafkaClientBlockingModule


async def _getaddrinfo(self: object, host: Any, port: Any, **options: Any) -> list[Any]:
    """Resolve a host name in the calling thread, instead of in asyncio's thread pool.

    The sandbox inspects the call stack to find the line of the application that made a
    network call. That line would not be on the stack of a pool thread.
    """
    del self
    return socket.getaddrinfo(host, port, **options)


def perform(message: Any) -> Any:
    """Run a `SandboxTaskRequest` in the sandbox, and return a `SandboxTaskOutcome`.

    Both are passed as plain JSON values.
    """
    request, outcome = msgspec.convert(message, SandboxTaskRequest), SandboxTaskOutcome()
    monitor = _SandboxMonitor(request, outcome)
    discarded = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (1, 2):  # the application would print the same in every run
        os.dup2(discarded, descriptor)
    install_schema_formats()
    try:
        with use_json_for_schemas():
            if isinstance(request.task, Inspect):
                _inspect_app(request.app_path, request.task, monitor.origins, outcome)
            else:
                with temporary_run_directory() as directory:
                    simulation = Simulation(request.task.seed, directory)
                    monitor.scheduler = simulation.scheduler
                    arguments = (request.task, simulation, monitor.origins, outcome)
                    simulation.run(SimulationScenario(request.app_path, *arguments).run)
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


def _inspect_app(
    app_path: str, task: Inspect, origins: OperationOriginTracker, outcome: SandboxTaskOutcome
) -> None:
    calls = HttpCallRecorder(task.responses, origins, 0)
    AppModuleIsolator(origins.code, HttpStub(calls.create_responder).get_module_patches())
    app = import_app(app_path)
    topology = describe_topology(runtime := prepare_runtime(app))
    outcome.topics = list_input_topics(topology)
    for file in task.files:
        is_matched = runtime.context.topology.find_patterns(file.topic)
        if file.topic not in topology.read_topics and not is_matched:
            inputs = [*outcome.topics, *(each.pattern for each in topology.patterns)]
            raise ConfigError(
                f"The application does not read the topic {file.topic}. Nothing was simulated. "
                f"Its input topics are: {', '.join(inputs) or 'none'}."
            )
        outcome.records += asyncio.run(_encode_input_file(app, file))


async def _encode_input_file(app: Any, file: InputFile) -> list[InputRecord]:
    # The runs are only compared with each other, so any zone will do for local times.
    line_format = LineFormat(
        KeyTimeExtractor(file.key, file.time, UTC),
        file.separator,
        file.null,
        file.has_headers,
        file.is_verbatim,
    )
    encoder = LineToRecordEncoder(app, file.topic, line_format)
    records: list[InputRecord] = []
    lines = chain.from_iterable(split_input(BytesIO(file.content).read, encoder.layout))
    try:
        for line in islice(lines, RECORDS_MAX + 1):
            key, value, time_s, headers = await encoder.encode_line(line)
            timestamp_ms = None if time_s is None else round(time_s * 1000)
            source = f"{file.name}, line {line.number}"
            records.append(InputRecord(file.topic, key, value, timestamp_ms, [*headers], source))
    except ConfigError as error:
        raise ConfigError(
            f"{file.name} was rejected, and nothing was simulated. {error}"
        ) from error
    return records
