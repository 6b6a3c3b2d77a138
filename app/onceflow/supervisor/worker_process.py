"""The program of one supervised worker: ``python -m onceflow.supervisor.worker_process``.

With ``--control`` it is the one that forks all others, see `prepared`.

It ties itself to its supervisor first, so that no later failure can leave it behind, and then
becomes an ordinary worker.
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from onceflow.decisions.event_time.bounded_run import RunUntil
from onceflow.environment import env
from onceflow.errors import InvariantViolation, OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.observe.redaction import redact_text
from onceflow.state.directory import require_writable
from onceflow.supervisor.fork_server import CONTROL, fork_workers
from onceflow.supervisor.parent_watchdog import watch_lifeline


class _Arguments(argparse.Namespace):
    app_path: str
    part: int
    lifeline: int
    drain_bound_s: float
    log_level: str
    coordinator: str | None
    broker: str | None
    until: RunUntil
    restarted: bool


def main(argv: Sequence[str]) -> int:
    """Run one worker until it ends; return its exit code."""
    parser = argparse.ArgumentParser(prog="onceflow.supervisor.worker_process")
    parser.add_argument("app_path")
    parser.add_argument("--part", type=int, required=True)
    parser.add_argument("--lifeline", type=int, required=True)
    parser.add_argument("--drain-bound-s", type=float, required=True)
    parser.add_argument("--log-level", required=True)
    parser.add_argument("--coordinator")
    parser.add_argument("--broker")
    parser.add_argument("--until", type=RunUntil, default=RunUntil.STOPPED)
    parser.add_argument("--restarted", action="store_true")
    arguments = parser.parse_args(argv, _Arguments())
    env.was_restarted = arguments.restarted
    watch_lifeline(arguments.lifeline, arguments.drain_bound_s)
    gc.set_threshold(STARTING_OBJECTS_MAX)
    # Imported here, so that the lifeline is watched before the second that Faust's import takes.
    from onceflow.engine.adapter.worker import begin_anew, find_app, run, settle_names  # noqa: PLC0415

    gc.freeze()  # what is imported so far stays, and need not be looked at for garbage
    try:
        app = find_app(arguments.app_path)
        settle_names(app, arguments.broker, [sys.executable, "-m", parser.prog, *argv])
        begin_anew(app)
        datadir = separate(app, arguments.part)
        require_writable(datadir, "APP_DATADIR")
        return run(
            arguments.app_path,
            datadir=datadir,
            loglevel=arguments.log_level,
            coordinator=arguments.coordinator,
            broker=arguments.broker,
            until=arguments.until,
        )
    except (OnceflowError, InvariantViolation) as error:
        sys.stderr.write(f"onceflow worker {arguments.part}: {redact_text(str(error))}\n")
        return error.exit_code


def separate(app: Any, part: int) -> Path:
    """Separate worker ``part`` from the others; return its own data directory.

    Args:
        app: the Faust app. If somebody chose its web port, ``part`` is added to it; from the
            default port on each worker takes the next free one.
        part: number of the worker under its supervisor, from 0.
    """
    from onceflow.engine.adapter.faust_settings import is_explicit  # noqa: PLC0415 - as above
    from onceflow.engine.adapter.web import use_port  # noqa: PLC0415

    if is_explicit(app, "web_port"):
        use_port(app, app.conf.web_port + part)
    return Path(app.conf.datadir) / f"worker-{part}"


if __name__ == "__main__":
    given = sys.argv[1:]
    if given[1].startswith(CONTROL):
        given = fork_workers(given[0], int(given[1].removeprefix(CONTROL)))
    sys.exit(main(given))
