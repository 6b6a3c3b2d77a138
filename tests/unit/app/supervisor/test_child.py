"""The environment and command line of supervised workers, from inputs alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.settings import Settings
from onceflow.supervisor.worker_supervisor import (
    WORKER_PROGRAM,
    WorkerPoolConfig,
    build_worker_command,
)


def fleet(environ: dict[str, str]) -> WorkerPoolConfig:
    return WorkerPoolConfig("shop:app", "info", Settings.load({}, environ), environ)


def test_a_worker_is_passed_its_number_lifeline_and_drain_timeout():
    child = build_worker_command(fleet({"PATH": "/bin"}), 2, 7)
    assert child.command[: len(WORKER_PROGRAM)] == WORKER_PROGRAM
    assert child.command[len(WORKER_PROGRAM) :] == (
        "shop:app",
        "--part=2",
        "--processes=1",
        "--lifeline=7",
        "--drain-bound-s=40.0",
        "--log-level=info",
    )


def test_a_worker_is_passed_the_kafka_that_was_started_for_it():
    local = replace(fleet({}), broker="127.0.0.1:7000")
    assert build_worker_command(local, 0, 7).command[-1] == "--broker=127.0.0.1:7000"


def test_the_first_worker_of_a_bounded_run_closes_the_windows():
    bounded = replace(fleet({}), until=WorkerExitCondition.PRESENT)
    assert [build_worker_command(bounded, part, 7).command[-1] for part in (0, 1, 2)] == [
        "--until=present",
        "--until=read",
        "--until=read",
    ]


def test_defaults_leave_the_environment_alone():
    assert build_worker_command(fleet({"PATH": "/bin"}), 1, 3).environ == {"PATH": "/bin"}


@pytest.mark.parametrize(
    ("http", "expected"),
    [
        ("0.0.0.0:9000", "0.0.0.0:9003"),
        ("[::1]:9000", "[::1]:9003"),
        ("127.0.0.1:0", "127.0.0.1:0"),
        ("off", "off"),
    ],
)
def test_an_explicit_http_port_counts_up(http: str, expected: str):
    assert (
        build_worker_command(fleet({"ONCEFLOW_HTTP": http}), 3, 5).environ["ONCEFLOW_HTTP"]
        == expected
    )


def test_each_worker_has_a_membership_of_its_own():
    planned = [
        build_worker_command(fleet({"ONCEFLOW_WORKER_ID": "pod-1"}), part, 5) for part in range(2)
    ]
    assert [child.environ["ONCEFLOW_WORKER_ID"] for child in planned] == ["pod-1-0", "pod-1-1"]
