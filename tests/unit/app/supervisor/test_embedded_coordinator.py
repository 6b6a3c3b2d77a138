"""The embedded single-node coordinator is restarted, can be discovered, and exits with its host."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
from pathlib import Path

import pytest

from harness.waiting import until
from onceflow.coordinator.connection_options import DEFAULT_CLUSTER
from onceflow.coordinator.messages import Aborted, TxnCategory, TxnLogChangeResult, TxnLogCommand
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import (
    ADDRESS_FILE,
    PROTECTED_ADDRESS_FILE,
    build_coordinator_app_args,
    build_coordinator_directory_args,
    find_running_coordinator,
    requires_token,
    run_embedded_coordinator,
)
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.transport.addresses import parse_address

WAIT_S = 600.0


def client(address, directory):
    token = ensure_token_file(directory).read_text().strip()
    return CoordinatorClient(
        ClientOptions(DEFAULT_CLUSTER, [parse_address(address)], token=token, timeout_s=WAIT_S)
    )


async def test_the_transaction_log_survives_restarts_of_the_coordinator_and_its_host(tmp_path):
    """INV-META-1, across restarts of a single-node cluster."""
    told = TxnLogCommand("s", "app", 1, [Aborted("w", 1, "w")])
    with run_embedded_coordinator(build_coordinator_directory_args(tmp_path)) as address:
        async with client(address, tmp_path) as group:
            assert await group.submit_changes(told) == [TxnLogChangeResult.APPLIED]
            assert (tmp_path / ADDRESS_FILE).read_text().strip() == address
            assert requires_token(tmp_path, address)
            (pid,) = pids_with(f"--dir={tmp_path}")
            os.kill(pid, signal.SIGKILL)
            until(lambda: pids_with(f"--dir={tmp_path}") not in ([], [pid]))
            assert await group.submit_changes(told) == [TxnLogChangeResult.ALREADY]
    assert not pids_with(f"--dir={tmp_path}")
    assert not (tmp_path / ADDRESS_FILE).exists()
    with run_embedded_coordinator(build_coordinator_directory_args(tmp_path)) as address:
        async with client(address, tmp_path) as group:
            assert len(await group.transactions("app", TxnCategory.OPEN)) == 1


def pids_with(word):
    """Process ids of the programs that were started with this argument."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().split(b"\0")
        except FileNotFoundError, ProcessLookupError:
            continue
        if word.encode() in words:
            found.append(int(process.name))
    return found


def test_the_coordinator_exits_when_its_host_is_killed(tmp_path):
    host = textwrap.dedent(
        """
        import sys, time
        from onceflow.supervisor.embedded_coordinator import \
run_embedded_coordinator, build_coordinator_directory_args
        with run_embedded_coordinator(build_coordinator_directory_args(sys.argv[1])):
            time.sleep(60)
        """
    )
    process = subprocess.Popen([sys.executable, "-c", host, str(tmp_path)])
    until((tmp_path / ADDRESS_FILE).exists)
    process.kill()
    process.wait(WAIT_S)
    until(lambda: not pids_with(f"--dir={tmp_path}"))


def test_a_starting_coordinator_has_no_address_yet(tmp_path):
    assert find_running_coordinator(tmp_path) is None
    (tmp_path / ADDRESS_FILE).touch()
    assert find_running_coordinator(tmp_path) is None


@pytest.fixture
def counted(tmp_path):
    """A program in the group's place: notes its starts and ends with the codes it is given."""
    program = tmp_path / "program.py"

    def make(*codes):
        program.write_text(
            textwrap.dedent(
                f"""
                import pathlib, sys, time
                starts = pathlib.Path(__file__).with_name("starts")
                with starts.open("a") as file:
                    file.write(" ".join(sys.argv[1:]) + "\\n")
                codes = {codes!r}
                number = len(starts.read_text().splitlines())
                if number > len(codes):
                    time.sleep(60)
                sys.exit(codes[number - 1])
                """
            )
        )
        return [sys.executable, str(program)]

    def starts():
        path = tmp_path / "starts"
        return path.read_text().splitlines() if path.exists() else []

    return make, starts


def test_a_failed_coordinator_is_restarted_on_the_same_port(counted, capfd):
    make, starts = counted
    with run_embedded_coordinator(build_coordinator_app_args("shop:app"), make(2)) as address:
        until(lambda: len(starts()) == 2)
    first, second = starts()
    assert first == second
    words = first.split()
    assert words[:2] == ["--app=shop:app", f"--port={address.rpartition(':')[2]}"]
    assert words[2].startswith("--lifeline=")
    assert "exited with code 2" in capfd.readouterr().err


def test_a_coordinator_that_fails_to_start_is_retried(capfd):
    with run_embedded_coordinator(build_coordinator_app_args("shop:app"), ["/no/such/program"]):
        told = []

        def is_tried_again():
            told.append(capfd.readouterr().err)
            return "".join(told).count("cannot be started") >= 2

        until(is_tried_again)


def test_a_coordinator_that_is_not_needed_is_left_alone(counted):
    make, starts = counted
    with run_embedded_coordinator(build_coordinator_app_args("shop:app"), make(0)):
        # Nobody else would start it again.
        until(lambda: "coordinator-host" not in {each.name for each in threading.enumerate()})
    assert len(starts()) == 1


def test_the_token_is_private_and_lasts(tmp_path):
    path = ensure_token_file(tmp_path / "coordinator")
    token = path.read_text()
    assert [each.stat().st_mode & 0o777 for each in (path.parent, path)] == [0o700, 0o600]
    assert ensure_token_file(path.parent).read_text() == token
    assert ensure_token_file(tmp_path / "other").read_text() != token


def test_a_coordinator_that_did_not_announce_a_token_gets_none(tmp_path):
    assert not requires_token(tmp_path, "127.0.0.1:7001")
    (tmp_path / PROTECTED_ADDRESS_FILE).write_text("127.0.0.1:7000")  # from before a rollback
    assert not requires_token(tmp_path, "127.0.0.1:7001")
