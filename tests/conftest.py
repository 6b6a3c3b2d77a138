"""Registers the shared fixtures of ``tests/harness``, and how long tests may take."""

from __future__ import annotations

import gc
import importlib
import logging
import math
import os
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture.junkdrawer import gc_cumulative_time

from harness.driver.intents import CHANGED_STATE
from harness.programs.prerequisites import search_path
from harness.sampling import SAMPLE_EXAMPLES
from onceflow.ecs_task import ENDPOINT_VARIABLES

GC_THRESHOLDS = (20_000, 5, 5)
"""At Python's default of 700 new objects, the garbage collector takes a tenth of the CPU time."""

# Importing and collecting tests creates millions of objects and hardly any garbage.
gc.disable()

# Hypothesis installs a callback that times collections, once. Tests have no deadlines, and the
# callback fails a test if a collection starts at the recursion limit, where deep input takes it.
gc_cumulative_time()
gc.callbacks.clear()

# How long an example takes is up to what else the machine does, and tells nothing of the code.
settings.register_profile(
    "onceflow",
    settings.default,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("onceflow")

os.environ["PATH"] = search_path()
for _name in ENDPOINT_VARIABLES:  # CI may itself run in Amazon ECS.
    os.environ.pop(_name, None)

pytest_plugins = [
    "harness.kafka.cluster",
    "harness.databases.mariadb_database",
    "harness.databases.mariadb_server",
    "harness.databases.postgres_server",
    "harness.monitoring.prometheus_server",
    "harness.schemas.registry_server",
    "harness.stall_watchdog",
    "harness.tiers",
]


def pytest_configure(config):
    """Run a sample of Hypothesis's examples in ``make test``; ``make long`` runs them all."""
    if config.getoption("tier") and not config.getoption("long"):
        settings.register_profile("sample", settings.default, max_examples=SAMPLE_EXAMPLES)
        settings.load_profile("sample")


def pytest_collection_finish():
    """Start the garbage collector, without the objects that exist now: they stay until the end."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()


@pytest.fixture
def accepted_changes(monkeypatch):
    """Let changed code start, to test the checks of the stored entries themselves."""
    monkeypatch.setenv("ONCEFLOW_IGNORE_DIAGNOSTICS", ",".join(CHANGED_STATE))


@pytest.fixture(autouse=True)
def _restore_logging():
    """Undo the logging set-up of a command that a test ran in this process."""
    root = logging.getLogger()
    level, handlers = root.level, [*root.handlers]
    yield
    root.setLevel(level)
    root.handlers[:] = handlers


@pytest.fixture(autouse=True, scope="session")
def _search_for_rejected_rows_to_the_end():
    """Keep a busy machine from deciding whether a sink names the row that its database rejects."""
    # The engine keeps its own limit, which it copies when it is imported.
    importlib.import_module("onceflow.engine.delivery.two_phase_commit")
    with mock.patch("onceflow.sinks.row_conversion.REJECTED_SEARCH_S_MAX", math.inf):
        yield
