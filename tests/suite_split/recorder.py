"""A pytest plugin that records the cost and the executed probes of each step, on Linux."""

from __future__ import annotations

import mmap
import os
import time
import zlib
from collections import defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import numpy as np
import pytest

from harness.orphans import adopt_orphans
from suite_split.steps import HITS_VARIABLE, Step


def read_cpu_s() -> float:
    """Return the CPU time of this process and its descendants, whether they run or have exited."""
    children, ticks = defaultdict(list), {}
    for pid in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - runs for every test
        with suppress(OSError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:  # noqa: PTH123
            fields = file.read(1024).rpartition(b")")[2].split()
            children[int(fields[1])].append(int(pid))
            ticks[int(pid)] = sum(map(int, fields[11:15]))
    descendants = [*children[os.getpid()]]
    for pid in descendants:
        descendants += children[pid]
    running_s = sum(ticks[pid] for pid in descendants) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + sum(os.times()[2:4]) + running_s


class Recorder:
    def __init__(self, template: Path) -> None:
        own = template.with_name(f"{os.getpid()}.hits")
        own.write_bytes(bytes(template.stat().st_size))
        os.environ[HITS_VARIABLE] = str(own)
        with own.open("r+b") as file:
            self._hits = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8)
        self._results = own.with_suffix(".jsonl")
        self._open_steps: list[Step] = []
        self._cpu_s, self._time_s = read_cpu_s(), time.monotonic()

    @contextmanager
    def record(self, step: Step):
        """Charge ``step`` with all that happens in the block, except in nested steps."""
        if self._open_steps:
            self._charge(self._open_steps[-1])
        self._open_steps.append(step)
        try:
            yield
        finally:
            self._charge(self._open_steps.pop())
            with self._results.open("ab") as file:
                file.write(msgspec.json.encode(step) + b"\n")

    def _charge(self, step: Step) -> None:
        cpu_s, time_s = read_cpu_s(), time.monotonic()
        step.cpu_s += max(0.0, cpu_s - self._cpu_s)
        step.elapsed_s += time_s - self._time_s
        self._cpu_s, self._time_s = cpu_s, time_s
        bits = np.packbits(self._hits, bitorder="little")
        self._hits[:] = 0
        if step.hits:
            bits |= np.frombuffer(zlib.decompress(step.hits), np.uint8)
        step.hits = zlib.compress(bits, 1)


# The file must be chosen before a conftest.py imports onceflow.
RECORDER = Recorder(Path(os.environ[HITS_VARIABLE]))


def _name_fixture(fixture, node) -> str:
    owner = "" if fixture.scope == "session" else node.nodeid.partition("::")[0]
    return f"{owner} fixture {fixture.argname}"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    with RECORDER.record(Step(collector.nodeid.partition("::")[0])):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    if fixturedef.scope == "function":
        return (yield)
    with RECORDER.record(Step(_name_fixture(fixturedef, request.node))):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    # A simulation's process is killed with its parent. As a zombie, it keeps its CPU time readable.
    # Other tests must not get zombies, because they wait for orphans to disappear.
    adopt_orphans(is_enabled=item.nodeid.startswith("tests/simulation/"))
    fixtures = (each[-1] for each in item._fixtureinfo.name2fixturedefs.values())
    shared = [_name_fixture(each, item) for each in fixtures if each.scope != "function"]
    with RECORDER.record(Step(item.nodeid, [item.nodeid.partition("::")[0], *shared])):
        return (yield)
