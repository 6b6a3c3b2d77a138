"""The guard names a process in its pid file only when others can recognise it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from onceflow.localkafka.process_guard import ProcessLifetime, _spawn_command

STARTS = 20
"""Without the wait more than half of the starts are seen too early."""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_process_that_is_named_shows_its_command_line(tmp_path):
    for start in range(STARTS):
        pid_file = tmp_path / f"pid-{start}"
        child = _spawn_command(["sleep", "600"], pid_file, ProcessLifetime.DETACHED)
        shown = Path(f"/proc/{pid_file.read_text()}/cmdline").read_bytes()
        child.kill()
        child.wait()
        assert shown == b"sleep\x00600\x00"
