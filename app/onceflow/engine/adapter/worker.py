"""Runs one worker of an app in this process, as ``faust -A module worker`` does."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Sequence
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any, NoReturn, TextIO

import faust
from faust.types import AppT
from mode.utils.imports import import_from_cwd
from mode.utils.logging import FileLogProxy, level_number, redirect_logger

from onceflow.coordinator.connection_options import DEFAULT_CLUSTER
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.adapter.agent import Agent
from onceflow.engine.adapter.faust_settings import is_setting_explicit, set_without_warning
from onceflow.engine.adapter.transport import load_settings
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.repartition_topic_names import (
    adopt_repartition_names,
    may_need_other_repartition_names,
)
from onceflow.engine.runtime.run_dead_letters import RunDeadLetters
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env, random_uuid
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import SCHEME, new_worker_instance_id
from onceflow.observe import logs
from onceflow.observe.logs import LIBRARY_PATHS
from onceflow.observe.program_logging import RedirectedStream, install_worker_handler
from onceflow.output_name_suffix import INPUT_TOPICS_VARIABLE, SUFFIX_VARIABLE, has_name_suffix
from onceflow.public_names import get_public_name
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.state.store_directory import require_writable_directory

LEFT_TASKS_S = 1.0
"""How long shutdown waits for leftover asyncio tasks, both before and after cancelling them.

Faust uses the same value.
"""


_PERMANENT_ERRORS = (
    ArithmeticError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    TypeError,
)
"""If importing the user's module raises one of these exceptions, a restart cannot help."""

PRINTED_MAX = 10_000
"""The maximum number of characters of `print` output to buffer while awaiting a newline.

Longer text is logged anyway. A progress bar, for example, may never print a newline.
"""

_NOT_UTF8_MESSAGE = "the source file is not encoded as UTF-8"


COORDINATOR_DIRECTORY = "coordinator"
"""The name of the directory in which a locally hosted coordinator stores its data.

The directory is inside the application's data directory.
"""


class PrintLogger(FileLogProxy, RedirectedStream):
    """Redirects printed text to a logger, joining each `print` call into one log line."""

    def __init__(
        self, logger: logging.Logger, *, severity: Any = None, original: TextIO | None = None
    ) -> None:
        super().__init__(logger, severity=severity)
        self.original = original or sys.stderr
        self._buffer = threading.local()

    def write(self, s: str) -> int:
        """Buffer the text, and log the buffer at a newline or when it gets too long."""
        if self.divert_handler_output(s):
            return len(s)
        text = self._buffer.__dict__.pop("text", "") + s
        if s.endswith("\n") or len(text) > PRINTED_MAX:
            super().write(text)
        else:
            self._buffer.text = text
        return len(s)

    def flush(self) -> None:
        """Log any buffered text, even though no newline has ended it."""
        super().write(self._buffer.__dict__.pop("text", ""))

    def close(self) -> None:
        """Log the buffered text, and ignore further writes."""
        self.flush()
        super().close()


class Worker(faust.Worker):
    """Faust's worker, changed to use onceflow's log format and exit codes.

    The program's log handlers are kept. With ``logging_config``, Faust sets up logging instead.
    """

    def __init__(
        self,
        app: AppT,
        *services: Any,
        loglevel: str | int | None = None,
        logfile: Any = None,
        logging_config: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        self._log_handler: logging.Handler | None = None
        self._log_level = level_number(loglevel or "INFO")
        if logging_config is None and not app.conf.logging_config:
            stream = open(logfile, "a", encoding="utf-8") if isinstance(logfile, str) else logfile  # noqa: PTH123, SIM115 - lives as long as the process
            level = logging.getLevelName(self._log_level)
            log_format = get_runtime(app).context.settings.log_format
            self._log_handler = logs.create_log_handler(
                level=level, log_format=log_format, stream=stream
            )
        super().__init__(
            app,
            *services,
            loglevel=loglevel,
            logfile=logfile,
            logging_config=logging_config,
            **options,
        )
        # Faust would show a spinner on a terminal from WARNING on, until long after the start.
        self.spinner = None

    async def on_first_start(self) -> None:
        """Discover the app's modules before logging is set up, because they may configure it.

        Discovery also sets up Django, which applies its ``LOGGING`` setting.
        """
        if self._log_handler is None:
            await super().on_first_start()
            return
        self.change_workdir(self.workdir)
        try:
            self.autodiscover()
        finally:
            await self.default_on_first_start()

    def _setup_logging(self) -> None:
        if self._log_handler is None:
            super()._setup_logging()
            return
        # Faust would remove the root logger's handlers, and close those of all loggers.
        install_worker_handler(self._log_handler, self._log_level, self.loghandlers or ())
        self.on_setup_root_logger(logging.root, self._log_level)
        if self.redirect_stdouts:
            self._redirect_stdouts()

    def _redirect_stdouts(self) -> None:
        for redirect, original in ((redirect_stdout, sys.stdout), (redirect_stderr, sys.stderr)):
            printed = PrintLogger(
                redirect_logger, severity=self.redirect_stdouts_level, original=original
            )
            self.add_context(redirect(printed))
            self.add_context(closing(printed))

    def execute_from_commandline(self) -> NoReturn:
        """Run the worker until it stops, and then exit the process with the worker's exit code."""
        require_writable_directory(
            get_runtime(self.app).stores.directory, "APP_DATADIR or --datadir"
        )
        super().execute_from_commandline()

    async def start(self) -> None:
        """Start the app and its services.

        If that raises an `OnceflowError`, the worker exits with the error's exit code.
        """
        try:
            await super().start()
        except OnceflowError as error:
            get_runtime(self.app).context.fail(error)
            raise

    def stop_and_shutdown(self) -> None:
        """Stop the worker, without waiting for the threads of cancelled start-up code."""
        super().stop_and_shutdown()
        runtime = get_runtime(self.app)
        if runtime.lifespan.was_interrupted:
            env.exit(int(runtime.bounded_run.has_failed))

    # Faust would write "-INT- -INT- -INT-"; the runtime logs that the worker stops.

    def _on_sigint(self) -> None:
        self._schedule_shutdown(signal.SIGINT)

    def _on_sigterm(self) -> None:
        self._schedule_shutdown(signal.SIGTERM)

    # Faust always waits two seconds for remaining tasks. This waits only while there are any.

    def _gather_all(self) -> None:
        self.loop.run_until_complete(wait_for_other_tasks())
        for task in asyncio.all_tasks(self.loop):
            task.cancel()

    async def _sentinel_task(self) -> None:
        await wait_for_other_tasks()


async def wait_for_other_tasks() -> None:
    """Wait until all other asyncio tasks have ended, for at most `LEFT_TASKS_S` seconds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LEFT_TASKS_S):
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(others)


def import_app(path: str) -> Any:
    """Import and return the app that ``path`` names as ``module:attribute``.

    The module is looked up in the working directory. The attribute defaults to ``app``.

    Raises:
        ConfigError: The path is wrong, or the module has a bug.
        OnceflowError: The import failed, but may succeed at the next start. For example, the
            module queries a database that is down.
    """
    if has_name_suffix() and INPUT_TOPICS_VARIABLE not in os.environ:
        os.environ[INPUT_TOPICS_VARIABLE] = _inspect_input_topics(path)
    name, _, attribute = path.partition(":")
    if name.endswith(".py") or "/" in name or not all(name.split(".")):
        module_name = name.removeprefix("./").removesuffix(".py").strip("/.").replace("/", ".")
        raise _import_error(
            path, f"expected a module path such as {module_name or 'module'}:{attribute or 'app'}"
        )
    try:
        module = import_from_cwd(name)
        app = getattr(module, attribute or "app")
    except ConfigError as error:
        raise ConfigError(f"{error}{_format_user_frames(error)}") from error
    except SyntaxError as error:
        if "null bytes" in str(error):
            raise _import_error(path, _NOT_UTF8_MESSAGE) from error
        line = f": {error.text.strip()}" if error.text else ""
        why = f"{error.filename}, line {error.lineno}: {error.msg}{line}"
        raise _import_error(path, why) from error
    except Exception as error:
        if "null bytes" in str(error):
            raise _import_error(path, _NOT_UTF8_MESSAGE) from error
        raised_at = _format_user_frames(error)
        if not raised_at:
            raise _import_error(path, str(error)) from error
        says_all = isinstance(error, (ImportError, AttributeError, NameError))
        what = str(error) if says_all else f"{get_public_name(type(error))}: {error}"
        # Other errors, such as those of a database that the module queries, may not recur at the
        # next start.
        kind = ConfigError if isinstance(error, _PERMANENT_ERRORS) else OnceflowError
        raise kind(f"{what}. Nothing was started.{raised_at}") from error
    if not isinstance(app, faust.App):
        apps = [each for each, value in vars(module).items() if isinstance(value, faust.App)]
        found = f"; applications in that module: {', '.join(apps)}" if apps else ""
        raise _import_error(
            path,
            f"expected an application, but found an object of type {type(app).__name__}{found}",
        )
    return app


def print_inputs(path: str) -> None:
    """Print the app's input topics: the topics that it reads but never writes.

    The names are separated by commas, as the environment variable `INPUT_TOPICS_VARIABLE` expects.
    """
    app = import_app(path)
    if app.conf.autodiscover:
        app.discover()
    graph = get_runtime(app).graph
    read = set[str]().union(
        *[graph.get_agent_topics_and_tables(each).reads for each in app.agents.values()]
    )
    sys.stdout.write("\n" + ",".join(sorted(read - graph.get_all_output_topics())))


def _inspect_input_topics(path: str) -> str:
    """Return the app's input topics, separated by commas.

    The command-line option ``--into`` adds a suffix to the names of all topics except the
    inputs. The names are changed while the app is imported, so the inputs must be known
    before that import. To find them, this function imports the app in a subprocess, without
    the suffix.
    """
    code = f"from {__name__} import print_inputs; print_inputs({path!r})"
    environ = {name: value for name, value in os.environ.items() if name != SUFFIX_VARIABLE}
    found = subprocess.run(
        [sys.executable, "-c", code], env=environ, capture_output=True, text=True, check=False
    )
    if found.returncode:
        raise ConfigError(
            f"{path!r} could not be inspected to find its input topics: "
            f"{found.stderr.strip()[-2000:]}. Nothing was started. Fix that error first."
        )
    return found.stdout.rpartition("\n")[2]


def _format_user_frames(error: Exception) -> str:
    """Format the part of an import error's traceback that lies in the user's code.

    Return "" if the traceback does not include the user's code.
    """
    frames = traceback.extract_tb(error.__traceback__)
    importing = dropwhile(lambda frame: not frame.filename.startswith("<frozen"), frames)
    first = [*dropwhile(lambda frame: frame.filename.startswith("<frozen"), importing)]
    own = [*first[:1], *takewhile(lambda f: not f.filename.startswith(LIBRARY_PATHS), first[1:])]
    return "\n" + "".join(traceback.format_list(own)).rstrip() if own else ""


def _import_error(path: str, why: str) -> ConfigError:
    return ConfigError(
        f"{path!r} cannot be imported: {why}. Nothing was started. Specify the application as "
        "MODULE:APP, for example myproject.pipeline:app, and run the command in a directory from "
        "which the module can be imported."
    )


def reinitialize_after_fork(app: AppT) -> None:
    """Give a forked worker process a new instance id and reply topic, and reload its settings."""
    conf = app.conf
    if conf.broker[0].scheme == SCHEME:
        runtime = get_runtime(app)
        runtime.context.incarnation = new_worker_instance_id(env.token_bytes)
        runtime.context.settings = load_settings(app, conf.broker)
    if not is_setting_explicit(app, "reply_to"):
        set_without_warning(conf, "reply_to", f"{conf.reply_to_prefix}{random_uuid()}")


def run(
    app_path: str,
    *,
    datadir: Path | None = None,
    loglevel: str = "info",
    coordinator: str | None = None,
    broker: str | None = None,
    until: WorkerExitCondition = WorkerExitCondition.STOPPED,
    started_ms: int | None = None,
) -> int:
    """Import an app, run one worker until it stops, and return the exit code.

    Args:
        app_path: The app, as ``module:app``.
        datadir: The directory for this worker's state. None uses the app's setting.
        loglevel: The log level of Faust and onceflow.
        coordinator: The address of a locally hosted coordinator. It is used only if the app needs a
            coordinator and does not configure one.
        broker: The Kafka broker as ``host:port``. None uses the app's broker.
        until: The condition under which the worker exits by itself, such as the end of the input.
            If the worker is stopped earlier, the exit code is 1.
        started_ms: The Unix time at which a supervisor began the bounded run. None means now.
    """
    app = import_app(app_path)
    scheme = app.conf.broker[0].scheme
    if scheme != SCHEME:
        _warn_engine_not_enabled(app.conf.id, scheme, until)
        if datadir is not None:
            set_without_warning(app.conf, "datadir", datadir)
        return _execute_worker(app.Worker(loglevel=loglevel))
    runtime = get_runtime(app)
    bounded_run = runtime.bounded_run
    bounded_run.until = until
    if until.closes_windows:
        since_ms = started_ms or wall_ms()
        bounded_run.dead_letters = RunDeadLetters(runtime.context, runtime.clients, since_ms)
    if broker is not None:
        runtime.clients.config = replace(runtime.clients.config, bootstrap_servers=broker)
    if coordinator is not None and needs_coordinator(app):
        # This also settles the choice of the directory, before the worker leaves data of its own.
        require_writable_directory(find_coordinator_directory(app), "APP_DATADIR")
        use_hosted_coordinator(app, coordinator)
    if datadir is not None:
        set_without_warning(app.conf, "datadir", datadir)
    return _execute_worker(app.Worker(loglevel=loglevel)) or int(bounded_run.has_failed)


def _execute_worker(worker: Any) -> int:
    """Run a worker until it stops; return its exit code."""
    try:
        worker.execute_from_commandline()
    except SystemExit as left:
        return int(left.code or 0)
    return 0


def _warn_engine_not_enabled(app_id: str, scheme: str, until: WorkerExitCondition) -> None:
    """Warn that the app runs on plain Faust, without exactly-once processing.

    Raises:
        ConfigError: a bounded run was requested, which plain Faust does not support.
    """
    advice = f"Its broker URL starts with {scheme}://; change it to {SCHEME}://host:port."
    if until is not WorkerExitCondition.STOPPED:
        raise ConfigError(
            f"{app_id} runs on plain Faust, which does not support bounded runs. Nothing was "
            f"started. {advice}"
        )
    sys.stderr.write(f"onceflow worker: {app_id} runs without exactly-once. {advice}\n")


def resolve_repartition_topic_names(
    app: Any, broker: str | None = None, command: Sequence[str] = ()
) -> None:
    """Restart this process if it uses the wrong names for the app's repartition topics.

    There are two naming schemes, and the existing topics in Kafka show which one is right.
    The right scheme depends on whether the application was first started with ``after=`` (as
    a blue/green upgrade).

    A process chooses its scheme when it imports the app, before it has contacted Kafka. Only
    a new process can correct a wrong choice.

    Args:
        app: The app.
        broker: The Kafka broker to ask. None uses the app's broker.
        command: The command line for the restart. If it is empty, the current command line is
            used.
    """
    if app.conf.broker[0].scheme != SCHEME:
        return
    runtime = get_runtime(app)
    if runtime.context.topology.other_names and may_need_other_repartition_names(runtime.context):
        if broker is not None:
            runtime.clients.config = replace(runtime.clients.config, bootstrap_servers=broker)
        adopt_repartition_names(runtime, command)


def needs_coordinator(app: AppT) -> bool:
    """Return whether an app has two-phase commit sinks, but no coordinator is configured."""
    agents = app.agents.values()
    has_sinks = any(isinstance(agent, Agent) and agent.participants for agent in agents)
    return has_sinks and get_runtime(app).context.settings.coordinator is None


def use_hosted_coordinator(app: AppT, address: str, *, has_token: bool = True) -> None:
    """Configure the app to use its embedded coordinator at ``address``, with that one's token.

    Call this function before ``conf.datadir`` is changed to the directory of a single worker.
    """
    token_file = str(ensure_token_file(find_coordinator_directory(app))) if has_token else None
    runtime = get_runtime(app)
    runtime.context.settings = runtime.context.settings.model_copy(
        update={
            "coordinator": address,
            "coordinator_cluster": DEFAULT_CLUSTER,
            "coordinator_tls": None,
            "coordinator_token_file": token_file,
        }
    )


def find_coordinator_directory(app: AppT) -> Path:
    """Return the data directory of the local coordinator that all workers of the app share.

    Call this function before ``conf.datadir`` is changed to the directory of a single worker.
    """
    datadir, version = Path(app.conf.datadir), f"v{app.conf.version}"
    # Each application version (Faust's `version`) has its own directory, so that two versions can
    # run side by side.
    first, own = datadir / COORDINATOR_DIRECTORY, datadir / version / COORDINATOR_DIRECTORY
    workers = (datadir, *datadir.glob("worker-*"))
    has_run = any((each / version / "onceflow").is_dir() for each in workers)
    # onceflow release 0.1.3 used the directory of version 1 for all versions. A version that has
    # run under that release keeps it.
    is_kept = has_run and first.is_dir() and not own.is_dir()
    return first if app.conf.version == 1 or is_kept else own
