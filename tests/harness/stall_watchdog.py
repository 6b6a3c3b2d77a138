"""Stops a test run after two timeouts, since the remaining tests might each time out as well."""

from __future__ import annotations

STUCK_MAX = 2

stuck: list[str] = []


def pytest_exception_interact(node, call):
    if "from pytest-timeout" not in str(call.excinfo.value):
        return
    stuck.append(node.nodeid)
    if len(stuck) == STUCK_MAX:
        node.session.shouldfail = f"{STUCK_MAX} tests stood still; nobody waits for the others"
