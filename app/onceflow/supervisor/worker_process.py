"""The program that a supervisor starts for each worker.

It is started as ``python -m onceflow.supervisor.worker_process``. The process first starts a thread
that stops the worker if the supervisor exits. The process then runs as an ordinary worker.

With ``--control``, the program runs the fork server instead; see `fork_server`.
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.environment import env
from onceflow.errors import InvariantViolation, OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.observe.redaction import redact_text
from onceflow.state.store_directory import require_writable_directory
from onceflow.supervisor.fork_server import CONTROL_OPTION, run_fork_server
from onceflow.supervisor.parent_watchdog import terminate_when_supervisor_exits
from onceflow.supervisor.restart_policy import DONE_WITH_DEAD_LETTERS, EXIT_FAILURE


class _WorkerArguments(argparse.Namespace):
    app_path: str
    part: int
    processes: int
    lifeline: int
    drain_bound_s: float
    log_level: str
    broker: str | None
    until: WorkerExitCondition
    started_ms: int | None
    restarted: bool


def main(argv: Sequence[str]) -> int:
    """Run one worker until it ends; return its exit code."""
    parser = argparse.ArgumentParser(prog="onceflow.supervisor.worker_process")
    parser.add_argument("app_path")
    parser.add_argument("--part", type=int, required=True)
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--lifeline", type=int, required=True)
    parser.add_argument("--drain-bound-s", type=float, required=True)
    parser.add_argument("--log-level", required=True)
    parser.add_argument("--broker")
    parser.add_argument("--until", type=WorkerExitCondition, default=WorkerExitCondition.STOPPED)
    parser.add_argument("--started-ms", type=int)
    parser.add_argument("--restarted", action="store_true")
    arguments = parser.parse_args(argv, _WorkerArguments())
    env.was_restarted = arguments.restarted
    env.worker_processes = arguments.processes
    terminate_when_supervisor_exits(arguments.lifeline, arguments.drain_bound_s)
    gc.set_threshold(STARTING_OBJECTS_MAX)
    # Imported here, so that the lifeline is watched before the second that Faust's import takes.
    from onceflow.engine.adapter.worker import (  # noqa: PLC0415
        import_app,
        reinitialize_after_fork,
        resolve_repartition_topic_names,
        run,
    )
    from onceflow.engine.runtime.runtime import get_runtime  # noqa: PLC0415
    from onceflow.supervisor.shared_coordinator import find_shared_address  # noqa: PLC0415

    gc.freeze()  # the garbage collector need not scan the modules imported so far
    try:
        app = import_app(arguments.app_path)
        resolve_repartition_topic_names(
            app, arguments.broker, [sys.executable, "-m", parser.prog, *argv]
        )
        reinitialize_after_fork(app)
        datadir = assign_worker_port_and_datadir(app, arguments.part)
        require_writable_directory(datadir, "APP_DATADIR")
        code = run(
            arguments.app_path,
            datadir=datadir,
            loglevel=arguments.log_level,
            coordinator=find_shared_address(app),
            broker=arguments.broker,
            until=arguments.until,
            started_ms=arguments.started_ms,
        )
    except (OnceflowError, InvariantViolation) as error:
        sys.stderr.write(f"onceflow worker {arguments.part}: {redact_text(str(error))}\n")
        return error.exit_code
    is_checked = arguments.until.closes_windows and code == EXIT_FAILURE
    has_dead_letters = is_checked and get_runtime(app).bounded_run.has_dead_letters
    return DONE_WITH_DEAD_LETTERS if has_dead_letters else code


def assign_worker_port_and_datadir(app: Any, part: int) -> Path:
    """Give a worker a separate web port, and return the path of its data directory.

    Args:
        app: The Faust app. If its web port is set explicitly, ``part`` is added to that port.
            Otherwise each worker takes the first free port at or above the default.
        part: The worker's number within its supervisor, starting at 0.
    """
    from onceflow.engine.adapter.faust_settings import is_setting_explicit  # noqa: PLC0415 - as above
    from onceflow.engine.adapter.web_server import set_web_port  # noqa: PLC0415

    if is_setting_explicit(app, "web_port"):
        set_web_port(app, app.conf.web_port + part)
    return Path(app.conf.datadir) / f"worker-{part}"


if __name__ == "__main__":
    given = sys.argv[1:]
    if given[1].startswith(CONTROL_OPTION):
        given = run_fork_server(given[0], int(given[1].removeprefix(CONTROL_OPTION)))
    sys.exit(main(given))
