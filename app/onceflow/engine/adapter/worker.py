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
from typing import Any, NoReturn

import faust
from faust.types import AppT
from mode.utils.imports import import_from_cwd
from mode.utils.logging import FileLogProxy, level_number, redirect_logger

from onceflow.coordinator.connection_options import DEFAULT_CLUSTER
from onceflow.decisions.event_time.bounded_run import RunUntil
from onceflow.engine.adapter.agent import Agent
from onceflow.engine.adapter.faust_settings import change_quietly, is_explicit
from onceflow.engine.adapter.transport import load_settings
from onceflow.engine.runtime.repartition_names import adopt_names, may_lack_flag
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.environment import env, random_uuid
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import SCHEME, new_incarnation
from onceflow.limits import LEFT_TASKS_S
from onceflow.name_suffix import INPUTS, INTO, is_elsewhere
from onceflow.observe import logs
from onceflow.observe.logs import INSTALLED
from onceflow.state.directory import require_writable

_MISTAKES = (ArithmeticError, AttributeError, ImportError, LookupError, NameError, TypeError)
"""Errors of a module that repeat at each start until the module is corrected."""

PRINTED_MAX = 10_000
"""Characters printed without a line end before they are logged, as from a growing progress bar."""

_NO_TEXT = "the source file is not encoded as UTF-8"


GROUP_DIRECTORY = "coordinator"
"""Directory of a hosted coordinator, in the application's data directory."""


class Printed(FileLogProxy):
    """Logs printed text: a line for each `print`, which writes its arguments one by one."""

    def __init__(self, logger: logging.Logger, *, severity: Any = None) -> None:
        super().__init__(logger, severity=severity)
        self._begun = threading.local()

    def write(self, s: str) -> int:
        """Take a part of a text, and log the text at its end."""
        text = self._begun.__dict__.pop("text", "") + s
        if s.endswith("\n") or len(text) > PRINTED_MAX:
            super().write(text)
        else:
            self._begun.text = text
        return len(s)

    def flush(self) -> None:
        """Log text that was written without a line end."""
        super().write(self._begun.__dict__.pop("text", ""))

    def close(self) -> None:
        """Log the rest, and nothing more."""
        self.flush()
        super().close()


class Worker(faust.Worker):
    """Faust's worker with onceflow's log format, unless the app configures logging itself."""

    def __init__(
        self,
        app: AppT,
        *services: Any,
        loglevel: str | int | None = None,
        logfile: Any = None,
        logging_config: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        if logging_config is None and not app.conf.logging_config:
            stream = open(logfile, "a", encoding="utf-8") if isinstance(logfile, str) else logfile  # noqa: PTH123, SIM115 - lives as long as the process
            level = logging.getLevelName(level_number(loglevel or "INFO"))
            log_format = runtime_of(app).context.settings.log_format
            logging_config = logs.logging_config(level=level, log_format=log_format, stream=stream)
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

    def _redirect_stdouts(self) -> None:
        for redirect in (redirect_stdout, redirect_stderr):
            printed = Printed(redirect_logger, severity=self.redirect_stdouts_level)
            self.add_context(redirect(printed))
            self.add_context(closing(printed))

    def execute_from_commandline(self) -> NoReturn:
        """Run until the worker stops; the process ends with its exit code."""
        require_writable(runtime_of(self.app).stores.directory, "APP_DATADIR or --datadir")
        super().execute_from_commandline()

    async def start(self) -> None:
        """Start the app and its services; an `OnceflowError` ends the process by its exit code."""
        try:
            await super().start()
        except OnceflowError as error:
            runtime_of(self.app).context.fail(error)
            raise

    # Faust would write "-INT- -INT- -INT-"; the runtime logs that the worker stops.

    def _on_sigint(self) -> None:
        self._schedule_shutdown(signal.SIGINT)

    def _on_sigterm(self) -> None:
        self._schedule_shutdown(signal.SIGTERM)

    # Faust always waits two seconds for remaining tasks. This waits only while there are any.

    def _gather_all(self) -> None:
        self.loop.run_until_complete(others_ended())
        for task in asyncio.all_tasks(self.loop):
            task.cancel()

    async def _sentinel_task(self) -> None:
        await others_ended()


async def others_ended() -> None:
    """Wait until all other tasks of the loop have ended, but at most `LEFT_TASKS_S`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LEFT_TASKS_S):
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(others)


def find_app(path: str) -> Any:
    """Import ``module:app`` from the working directory; the name defaults to ``app``.

    Raises:
        OnceflowError: the module raised an error that may not recur.
    """
    if is_elsewhere() and INPUTS not in os.environ:
        os.environ[INPUTS] = _inputs_of(path)
    name, _, attribute = path.partition(":")
    if name.endswith(".py") or "/" in name or not all(name.split(".")):
        module_name = name.removeprefix("./").removesuffix(".py").strip("/.").replace("/", ".")
        raise _refused(
            path, f"expected a module path such as {module_name or 'module'}:{attribute or 'app'}"
        )
    try:
        module = import_from_cwd(name)
        app = getattr(module, attribute or "app")
    except ConfigError as error:
        raise ConfigError(f"{error}{_raised_at(error)}") from error
    except SyntaxError as error:
        if "null bytes" in str(error):
            raise _refused(path, _NO_TEXT) from error
        line = f": {error.text.strip()}" if error.text else ""
        why = f"{error.filename}, line {error.lineno}: {error.msg}{line}"
        raise _refused(path, why) from error
    except Exception as error:
        if "null bytes" in str(error):
            raise _refused(path, _NO_TEXT) from error
        raised_at = _raised_at(error)
        if not raised_at:
            raise _refused(path, str(error)) from error
        says_all = isinstance(error, (ImportError, AttributeError, NameError))
        what = str(error) if says_all else f"{type(error).__name__}: {error}"
        # Other errors, as of a database that the module asks, may not recur at the next start.
        kind = ConfigError if isinstance(error, _MISTAKES) else OnceflowError
        raise kind(f"{what}. Nothing was started.{raised_at}") from error
    if not isinstance(app, faust.App):
        apps = [each for each, value in vars(module).items() if isinstance(value, faust.App)]
        found = f"; applications in that module: {', '.join(apps)}" if apps else ""
        raise _refused(
            path,
            f"expected an application, but found an object of type {type(app).__name__}{found}",
        )
    return app


def print_inputs(path: str) -> None:
    """Print the topics that an application reads and does not send to, as `INPUTS` has them."""
    app = find_app(path)
    if app.conf.autodiscover:
        app.discover()
    graph = runtime_of(app).graph
    read = set[str]().union(*[graph.connections(each).reads for each in app.agents.values()])
    sys.stdout.write("\n" + ",".join(sorted(read - graph.sends())))


def _inputs_of(path: str) -> str:
    """Find these topics in a process of its own: in this one their names follow from that."""
    code = f"from {__name__} import print_inputs; print_inputs({path!r})"
    environ = {name: value for name, value in os.environ.items() if name != INTO}
    found = subprocess.run(
        [sys.executable, "-c", code], env=environ, capture_output=True, text=True, check=False
    )
    if found.returncode:
        raise ConfigError(
            f"{path!r} could not be inspected to find its input topics: "
            f"{found.stderr.strip()[-2000:]}. Nothing was started. Fix that error first."
        )
    return found.stdout.rpartition("\n")[2]


def _raised_at(error: Exception) -> str:
    """Return file, line and text of the user's frames, or "" if the error is not from there."""
    frames = traceback.extract_tb(error.__traceback__)
    importing = dropwhile(lambda frame: not frame.filename.startswith("<frozen"), frames)
    first = [*dropwhile(lambda frame: frame.filename.startswith("<frozen"), importing)]
    own = [*first[:1], *takewhile(lambda f: not f.filename.startswith(INSTALLED), first[1:])]
    return "\n" + "".join(traceback.format_list(own)).rstrip() if own else ""


def _refused(path: str, why: str) -> ConfigError:
    return ConfigError(
        f"{path!r} cannot be imported: {why}. Nothing was started. Specify the application as "
        "MODULE:APP, for example myproject.pipeline:app, and run the command in a directory from "
        "which the module can be imported."
    )


def begin_anew(app: AppT) -> None:
    """Give this process what it must not share with others that were forked after one import."""
    conf = app.conf
    if conf.broker[0].scheme == SCHEME:
        runtime = runtime_of(app)
        runtime.context.incarnation = new_incarnation(env.token_bytes)
        runtime.context.settings = load_settings(app, conf.broker)
    if not is_explicit(app, "reply_to"):
        change_quietly(conf, "reply_to", f"{conf.reply_to_prefix}{random_uuid()}")


def run(
    app_path: str,
    *,
    datadir: Path | None = None,
    loglevel: str = "info",
    coordinator: str | None = None,
    broker: str | None = None,
    until: RunUntil = RunUntil.STOPPED,
) -> int:
    """Run a worker until it stops; return its exit code.

    Args:
        app_path: ``module:app``.
        datadir: directory of this worker's state; None uses the app's setting.
        loglevel: for Faust and onceflow.
        coordinator: address of a hosted coordinator, used if the app needs one and sets none.
        broker: ``host:port`` of the Kafka to use; None uses the one that the app names.
        until: when the worker ends by itself; the exit code is 1 if it is stopped before.
    """
    app = find_app(app_path)
    scheme = app.conf.broker[0].scheme
    if scheme != SCHEME:
        _tell_stock(app.conf.id, scheme, until)
        if datadir is not None:
            change_quietly(app.conf, "datadir", datadir)
        return _executed(app.Worker(loglevel=loglevel))
    runtime = runtime_of(app)
    ending = runtime.ending
    ending.until = until
    if broker is not None:
        runtime.clients.config = replace(runtime.clients.config, bootstrap_servers=broker)
    if coordinator is not None and needs_group(app) and app.conf.version > 1:
        # This settles the choice of the directory before the worker leaves any data of its own.
        group_directory(app).mkdir(parents=True, exist_ok=True)
    if datadir is not None:
        change_quietly(app.conf, "datadir", datadir)
    if coordinator is not None and needs_group(app):
        use_group(app, coordinator)
    return _executed(app.Worker(loglevel=loglevel)) or int(ending.is_cut_short)


def _executed(worker: Any) -> int:
    """Run a worker until it stops; return its exit code."""
    try:
        worker.execute_from_commandline()
    except SystemExit as left:
        return int(left.code or 0)
    return 0


def _tell_stock(app_id: str, scheme: str, until: RunUntil) -> None:
    """Log that an application runs as with Faust alone."""
    advice = f"Its broker URL starts with {scheme}://; change it to {SCHEME}://host:port."
    if until is not RunUntil.STOPPED:
        raise ConfigError(
            f"{app_id} runs on plain Faust, which does not support bounded runs. Nothing was "
            f"started. {advice}"
        )
    sys.stderr.write(f"onceflow worker: {app_id} runs without exactly-once. {advice}\n")


def settle_names(app: Any, broker: str | None = None, command: Sequence[str] = ()) -> None:
    """Before a worker starts, call `adopt_names` if its settings may lack ``after=``."""
    if app.conf.broker[0].scheme != SCHEME:
        return
    runtime = runtime_of(app)
    if runtime.context.other_names and may_lack_flag(runtime.context):
        if broker is not None:
            runtime.clients.config = replace(runtime.clients.config, bootstrap_servers=broker)
        adopt_names(runtime, command)


def needs_group(app: AppT) -> bool:
    """Return whether an app has two-phase sinks, but no coordinator."""
    agents = app.agents.values()
    has_sinks = any(isinstance(agent, Agent) and agent.participants for agent in agents)
    return has_sinks and runtime_of(app).context.settings.coordinator is None


def use_group(app: AppT, address: str) -> None:
    """Use the coordinator hosted at ``address`` on this machine, without TLS and token."""
    runtime = runtime_of(app)
    runtime.context.settings = runtime.context.settings.model_copy(
        update={
            "coordinator": address,
            "coordinator_cluster": DEFAULT_CLUSTER,
            "coordinator_tls": None,
            "coordinator_token_file": None,
        }
    )


def group_directory(app: AppT) -> Path:
    """Return the data directory of the coordinator that all workers of the app share.

    Each version has its own, so that two can run side by side. Release c43723ae used the directory
    of version 1 for all versions; a version that has run with it keeps it.

    Call it before ``conf.datadir`` is changed to the directory of one worker.
    """
    datadir, version = Path(app.conf.datadir), f"v{app.conf.version}"
    first, own = datadir / GROUP_DIRECTORY, datadir / version / GROUP_DIRECTORY
    workers = (datadir, *datadir.glob("worker-*"))
    has_run = any((each / version / "onceflow").is_dir() for each in workers)
    is_kept = has_run and first.is_dir() and not own.is_dir()
    return first if app.conf.version == 1 or is_kept else own
