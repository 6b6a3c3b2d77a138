"""The program that runs the embedded coordinator, a single node next to the workers.

It is started as ``python -m onceflow.supervisor.coordinator_process``.

With ``--app``, the program first imports the application. The import shows whether a coordinator is
needed, and where its data directory is. The program then re-executes itself to free the
application's memory, and starts the coordinator node.

Without ``--port``, the program first waits for its turn; see `shared_coordinator`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.coordinator.connection_options import (
    DEFAULT_CLUSTER,
    read_token,
    translate_cluster_errors,
)
from onceflow.errors import ConfigError, InvariantViolation, OnceflowError
from onceflow.limits import COORDINATOR_HOST_STOP_S
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.state.data_files import replace_file, translate_os_errors
from onceflow.supervisor.embedded_coordinator import (
    ADDRESS_FILE,
    EXIT_NOT_NEEDED,
    HOST,
    PROTECTED_ADDRESS_FILE,
)
from onceflow.supervisor.parent_watchdog import terminate_when_supervisor_exits
from onceflow.supervisor.shared_coordinator import become_host
from onceflow_consensus.server import ServerOptions, run_process, start_member
from onceflow_consensus.server.cluster_node import ClusterNode
from onceflow_consensus.transport.addresses import Address, MemberAddresses


class _CoordinatorArguments(argparse.Namespace):
    app: str | None
    dir: Path | None
    port: int | None
    lifeline: int


def main(argv: Sequence[str]) -> int:
    """Run the coordinator node until SIGTERM, and return the exit code."""
    parser = argparse.ArgumentParser(prog="onceflow.supervisor.coordinator_process")
    parser.add_argument("--app")
    parser.add_argument("--dir", type=Path)
    parser.add_argument("--port", type=int)
    parser.add_argument("--lifeline", type=int, required=True)
    arguments = parser.parse_args(argv, _CoordinatorArguments())
    terminate_when_supervisor_exits(arguments.lifeline, COORDINATOR_HOST_STOP_S)
    try:
        directory = arguments.dir
        if directory is None:
            directory = _find_coordinator_directory(arguments.app or "")
            if directory is None:
                return EXIT_NOT_NEEDED
            _reexec_without_app(directory, arguments.lifeline)
        turn = nullcontext(arguments.port) if arguments.port else become_host(directory)
        with turn as port, translate_cluster_errors():
            run_process(_run_node(directory, port))
    except (OnceflowError, InvariantViolation) as error:
        sys.stderr.write(f"onceflow coordinator: {error}\n")
        return error.exit_code
    return EXIT_NOT_NEEDED


def _find_coordinator_directory(app_path: str) -> Path | None:
    """Return the data directory for the application's embedded coordinator.

    Return None if the application needs no embedded coordinator, or cannot be imported.
    """
    from onceflow.engine.adapter.worker import (  # noqa: PLC0415 - slow
        find_coordinator_directory,
        import_app,
        needs_coordinator,
    )

    try:
        app = import_app(app_path)
    except ConfigError:
        return None  # the workers will report the import error
    return find_coordinator_directory(app) if needs_coordinator(app) else None


def _reexec_without_app(directory: Path, lifeline: int) -> None:
    """Replace this process with a fresh copy that does not import the application.

    This frees the roughly 100 MB that the application's modules use.
    """
    options = [f"--dir={directory}", f"--lifeline={lifeline}"]
    program = "onceflow.supervisor.coordinator_process"
    os.execv(sys.executable, [sys.executable, "-m", program, *options])  # noqa: S606 - our own


async def _run_node(directory: Path, port: int) -> None:
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    addresses = MemberAddresses(Address(HOST, 0), Address(HOST, port))
    options = ServerOptions(
        1,
        DEFAULT_CLUSTER,
        directory,
        addresses,
        {1: addresses},
        client_token=read_token(ensure_token_file(directory)),
        accepts_peers=False,
    )
    try:
        member = await start_member(options, ClusterStateMachine())
    except OSError as error:
        raise ConfigError(
            f"Cannot listen on {HOST}:{port} ({error}). The coordinator will retry. Meanwhile, "
            "workers continue processing without the coordinator's transaction log."
        ) from error
    replace_file(directory / PROTECTED_ADDRESS_FILE, f"{HOST}:{port}".encode())
    address_file = directory / ADDRESS_FILE
    with translate_os_errors(address_file):
        address_file.write_text(f"{HOST}:{port}\n", "utf-8")
    try:
        await _wait_for_stop_or_failure(ended, member)
    finally:
        address_file.unlink(missing_ok=True)
        await member.stop()


async def _wait_for_stop_or_failure(ended: asyncio.Event, member: ClusterNode) -> None:
    stop_requested = asyncio.ensure_future(ended.wait())
    await asyncio.wait([stop_requested, member.failed], return_when=asyncio.FIRST_COMPLETED)
    stop_requested.cancel()
    if member.failed.done():
        member.failed.result()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
