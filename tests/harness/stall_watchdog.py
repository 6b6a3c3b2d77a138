"""Ends a test run that hangs, so that it reports stack traces instead of using up CI's time.

pytest-timeout fails a slow test from a signal handler. That handler cannot run while native code
holds the GIL, and it does not cover the teardown of a failed test. `faulthandler` needs no GIL, so
it provides a second deadline, which ends the process.
"""

from __future__ import annotations

import faulthandler
import os

import pytest

STUCK_MAX = 2
"""The number of timeouts after which the remaining tests are not run."""

STDERR = pytest.StashKey[int]()

stuck: list[str] = []


def pytest_addoption(parser):
    parser.addini("timeout_grace", "seconds from a test's timeout to the exit", default="300")


def pytest_configure(config):
    # Output is not being captured now, so this is the real standard error.
    config.stash[STDERR] = os.dup(2)


def exit_after(config, timeout_s):
    """Print all stacks and exit after the timeout and a grace period, unless this is repeated."""
    delay_s = timeout_s + float(config.getini("timeout_grace"))
    faulthandler.dump_traceback_later(delay_s, file=config.stash[STDERR], exit=True)


def pytest_timeout_set_timer(item, settings):
    exit_after(item.config, settings.timeout)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    exit_after(item.config, 0)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


def pytest_exception_interact(node, call):
    if "from pytest-timeout" not in str(call.excinfo.value):
        return
    stuck.append(node.nodeid)
    if len(stuck) == STUCK_MAX:
        node.session.shouldfail = f"{STUCK_MAX} tests timed out; the others are not run"
