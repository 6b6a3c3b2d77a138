"""The memory budget follows an ECS task's limit, which a local stand-in of the endpoint reports."""

from __future__ import annotations

import json
import random
import socket
import threading
from contextlib import contextmanager, suppress

import pytest

import onceflow
from onceflow import ecs_task, environment
from onceflow.ecs_task import ENDPOINT_VARIABLES, TaskMemory, fetch_task_memory
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import Environment, env
from onceflow.operate.check.memory_budget import check_memory_budget

MIB = 1 << 20
OK = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
TASK = {"Limits": {"CPU": 0.25, "Memory": 640}, "Containers": [{"Limits": {"CPU": 2, "Memory": 0}}]}
LIMITED = OK + json.dumps(TASK).encode()


@contextmanager
def serving(respond, variable=ENDPOINT_VARIABLES[0]):
    """Answer one request, and provide the environment that names the server."""
    requests = []

    def serve():
        with suppress(OSError), listener.accept()[0] as connection:
            requests.append(connection.recv(4096))
            respond(connection) if callable(respond) else connection.sendall(respond)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield {variable: f"http://127.0.0.1:{listener.getsockname()[1]}/v4/id"}
        thread.join()
    assert requests[0].startswith(b"GET /v4/id/task ")


@pytest.fixture(autouse=True)
def _distant_timeout(monkeypatch):
    monkeypatch.setattr(ecs_task, "_TIMEOUT_S", 60.0)


@pytest.mark.parametrize(
    ("response", "cgroup_bytes", "settings", "budget_mib", "problem"),
    [
        (LIMITED, None, {}, 512, None),
        (LIMITED, 8000 * MIB, {}, 512, None),
        (LIMITED, 500 * MIB, {}, 400, None),
        (OK + b'{"Limits": {"CPU": 1}}', 500 * MIB, {}, 400, None),
        (OK + b'{"Limits": {"Memory": 0}}', None, {}, 1024, "has no memory limit"),
        (OK + b"{}", None, {"memory_budget_bytes": "2GiB"}, 2048, None),
        (b"HTTP/1.0 500 Internal Server Error\r\n\r\n{}", None, {}, 1024, "HTTP Error 500"),
    ],
)
def test_the_budget_follows_the_lowest_limit_or_reports_none(
    monkeypatch, caplog, response, cgroup_bytes, settings, budget_mib, problem
):
    monkeypatch.setattr(environment, "read_memory_limit", lambda: cgroup_bytes)
    fresh = Environment()
    monkeypatch.setattr(env, "memory_limit", fresh.memory_limit)
    monkeypatch.setattr(env, "ecs_task_memory", fresh.ecs_task_memory)
    with serving(response) as environ:
        monkeypatch.setenv(*environ.popitem())
        runtime = get_runtime(onceflow.App("shop", **settings))
    assert runtime.context.settings.memory_budget_bytes == budget_mib * MIB
    found = check_memory_budget(runtime.context.settings, None, 1)
    assert [problem in str(each) for each in found] == ([True] if problem else [])
    runtime.clients._apply_memory_budget()
    assert caplog.text.count("memory_limit_unknown") == len(found)


def test_only_an_endpoint_in_the_environment_is_asked():
    assert fetch_task_memory({ENDPOINT_VARIABLES[0]: ""}) == TaskMemory(None, None)
    with serving(LIMITED, ENDPOINT_VARIABLES[1]) as environ:
        assert fetch_task_memory(environ) == TaskMemory(640 * MIB, None)


def stay_silent(connection):
    connection.recv(1)


def stop_after_the_headers(connection):
    connection.sendall(OK)
    connection.recv(1)


def test_the_endpoint_is_not_asked_through_a_proxy(monkeypatch):
    with socket.socket() as closed, serving(LIMITED) as environ:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        assert fetch_task_memory(environ) == TaskMemory(640 * MIB, None)


@pytest.mark.parametrize("respond", [stay_silent, stop_after_the_headers])
def test_a_slow_endpoint_times_out(monkeypatch, respond):
    monkeypatch.setattr(ecs_task, "_TIMEOUT_S", 0.05)
    with serving(respond) as environ:
        assert "timed out" in fetch_task_memory(environ).problem


@pytest.mark.parametrize("url", ["http://127.0.0.1:{}/v4", "nonsense", "http://[", "http://:x"])
def test_an_absent_endpoint_is_a_problem_but_no_error(url):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        found = fetch_task_memory({ENDPOINT_VARIABLES[0]: url.format(closed.getsockname()[1])})
    assert found.limit_bytes is None
    assert "failed" in found.problem


def test_a_damaged_response_gives_a_limit_or_a_problem():
    rng = random.Random(1)
    for _ in range(50):
        at = rng.randrange(len(LIMITED))
        with serving(
            LIMITED[:at] + rng.randbytes(1) + LIMITED[at + rng.choice([1, 99]) :]
        ) as given:
            assert fetch_task_memory(given).count(None) == 1
