"""Which applications get a hosted coordinator, and how they are configured to use it."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

import onceflow
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.engine.adapter.worker import (
    COORDINATOR_DIRECTORY,
    find_coordinator_directory,
    needs_coordinator,
    use_hosted_coordinator,
)
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.supervisor.embedded_coordinator import COORDINATOR_PROGRAM, EXIT_NOT_NEEDED
from onceflow.supervisor.parent_watchdog import open_supervisor_liveness_pipe


def app_with(tmp_path, sinks, **settings):
    app = onceflow.App("hosted", broker="onceflow://127.0.0.1:1", datadir=str(tmp_path), **settings)

    @app.agent(app.topic("in"), sink=sinks)
    async def agent(stream):
        async for value in stream:
            yield value

    return app


def test_an_app_with_two_phase_sinks_and_no_coordinator_gets_a_hosted_one(tmp_path):
    sink = SqliteParticipant(tmp_path / "rows", name="rows")
    app = app_with(tmp_path, [sink])
    assert needs_coordinator(app)
    assert find_coordinator_directory(app) == tmp_path / COORDINATOR_DIRECTORY
    use_hosted_coordinator(app, "127.0.0.1:7000")
    settings = get_runtime(app).context.settings
    assert (settings.coordinator, settings.coordinator_cluster) == ("127.0.0.1:7000", "onceflow")
    assert settings.coordinator_token_file == str(tmp_path / COORDINATOR_DIRECTORY / "token")
    assert not needs_coordinator(app)


def test_an_app_without_two_phase_sinks_or_with_a_coordinator_gets_no_hosted_one(tmp_path):
    sink = SqliteParticipant(tmp_path / "rows", name="rows")
    assert not needs_coordinator(app_with(tmp_path, []))
    assert not needs_coordinator(app_with(tmp_path, [sink], coordinator="10.0.0.1:7401"))


@pytest.mark.parametrize("path", ["shop:app", "no_such_module:app"])
def test_the_hosted_coordinator_exits_if_the_app_does_not_need_it(tmp_path, path):
    (tmp_path / "shop.py").write_text(
        textwrap.dedent(
            """
            import onceflow
            app = onceflow.App("shop", broker="onceflow://127.0.0.1:1")
            """
        )
    )
    lifeline, _writer = open_supervisor_liveness_pipe()
    done = subprocess.run(
        [*COORDINATOR_PROGRAM, f"--app={path}", f"--lifeline={lifeline}"],
        cwd=tmp_path,
        pass_fds=(lifeline,),
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (EXIT_NOT_NEEDED, b"")
    assert sys.executable == COORDINATOR_PROGRAM[0]


def test_a_later_version_has_its_own_directory_unless_it_already_used_the_shared_one(tmp_path):
    app, own = app_with(tmp_path, [], version=2), tmp_path / "v2" / COORDINATOR_DIRECTORY
    (tmp_path / COORDINATOR_DIRECTORY).mkdir()
    assert find_coordinator_directory(app) == own
    (tmp_path / "worker-0/v2/onceflow").mkdir(parents=True)
    assert find_coordinator_directory(app) == tmp_path / COORDINATOR_DIRECTORY
    own.mkdir(parents=True)
    assert find_coordinator_directory(app) == own
