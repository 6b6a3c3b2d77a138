"""Workers without a supervisor, as in a web server, share one embedded coordinator."""

from __future__ import annotations

import socket
from contextlib import ExitStack

from harness.waiting import until
from onceflow.supervisor.embedded_coordinator import HOST, find_running_coordinator
from onceflow.supervisor.shared_coordinator import share_coordinator


def test_another_process_takes_over_at_the_same_address(tmp_path):
    with ExitStack() as first:
        address = first.enter_context(share_coordinator(tmp_path))
        with share_coordinator(tmp_path) as early:
            assert early == address
        until(lambda: find_running_coordinator(tmp_path) == address)
        with share_coordinator(tmp_path) as late:
            assert late == address
            first.close()
            until(lambda: find_running_coordinator(tmp_path) == address)
    assert find_running_coordinator(tmp_path) is None


def test_a_stored_port_that_another_program_took_is_replaced(tmp_path):
    with socket.create_server((HOST, 0)) as other:
        port = other.getsockname()[1]
        (tmp_path / "shared-port").write_text(str(port))
        with share_coordinator(tmp_path) as address:
            assert address != f"{HOST}:{port}"
