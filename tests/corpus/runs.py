"""Runs programs on the releases and on the working tree, and caches the runs of releases."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from importlib.metadata import distributions
from pathlib import Path
from typing import NamedTuple

from corpus.catalogue import programs, progress_programs
from corpus.results import Part, load
from harness.releases import archives
from harness.releases.checkouts import REPOSITORY, python_path, unpack_release

TREE = "tree"
CACHE = Path.home() / ".cache" / "onceflow" / "corpus"
CACHE_AGE_MAX_S = 86_400
"""Some programs depend on the date, and the runs of edited programs must not pile up."""
JOBS_PER_PROCESS = 150
"""A process does not free all memory of the applications that it has run."""


class Step(NamedTuple):
    """A part of the input on one version."""

    version: str
    part: Part = Part.WHOLE
    is_faust: bool = False
    """Whether a progress program gets a ``faust.App``."""

    def __str__(self):
        parts = self.version, self.part.name, self.is_faust and "faust"
        return "-".join(filter(None, parts))


class Runner:
    """A process of a runner module on the onceflow in ``sources``. It starts when it is needed.

    It prints to the file ``log``, or with None to the standard error.
    """

    def __init__(self, module, sources, log):
        self._module = module
        self._sources = sources
        self._log = log
        self._process = None
        self._job_count = 0

    def run(self, job):
        process = self._process = self._process or self._start()
        self._job_count += 1
        answer = None
        try:
            print(json.dumps(job), file=process.stdin, flush=True)
            answer = process.stdout.readline()
        finally:
            if not answer or self._job_count % JOBS_PER_PROCESS == 0:
                self.close()
        assert answer == "done\n", f"{job}: {answer}{self._log and self._log.read_text()[-3000:]}"

    def close(self):
        if self._process:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def _start(self):
        environment = {"PYTHONPATH": python_path(self._sources), "PYTHONHASHSEED": "0", "TZ": "UTC"}
        environment["PYTHONDONTWRITEBYTECODE"] = ""  # or each process would compile the release
        with self._log.open("w") if self._log else nullcontext() as log:
            return subprocess.Popen(
                [sys.executable, "-m", self._module, str(self._sources)],
                env=os.environ | environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )


def list_libraries():
    return sorted({(e.name, e.version) for e in distributions() if e.name != "onceflow"})


def clean_cache():
    CACHE.mkdir(parents=True, exist_ok=True)
    for path in CACHE.iterdir():
        with suppress(FileNotFoundError):  # other test runs use the cache too
            if time.time() - path.stat().st_mtime > CACHE_AGE_MAX_S:
                path.unlink()


class Runs:
    """The runs of all programs, each of which happens when it is first needed."""

    def __init__(self, directory):
        self._directory = directory
        self._runners = {}
        self._libraries = list_libraries()
        clean_cache()

    def result(self, name, *steps):
        """The result of a program after the steps, each of which continues the previous one."""
        return load(self._place(name, steps))

    def close(self):
        for runner in self._runners.values():
            runner.close()

    def _place(self, name, steps):
        place = self._directory / name / "+".join(map(str, steps))
        if place.exists():
            return place
        *earlier, step = steps
        if earlier:
            shutil.copytree(self._place(name, earlier), place)
        else:
            place.mkdir(parents=True)
        if earlier or step.version == TREE:
            self._run(name, step, place)
        else:
            self._run_or_restore(name, step, place)
        return place

    def _run_or_restore(self, name, step, place):
        module = (programs() | progress_programs())[name].module
        code = _read_with_imports("corpus.runner") | _read_with_imports(module)
        inputs = name, str(step), sorted(code), sys.version, self._libraries
        cached = CACHE / f"{hashlib.sha256(repr(inputs).encode()).hexdigest()}.tar.gz"
        if cached.exists():
            archives.unpack(cached, place)
            return
        self._run(name, step, place)
        if not load(place).error:  # the error may be a timeout
            packed = shutil.make_archive(str(CACHE / f"partial-{os.getpid()}"), "gztar", place)
            Path(packed).replace(cached)

    def _run(self, name, step, place):
        """Run a step. A second half never runs in the process that wrote the state for it."""
        key = f"{step.version}-{'second' if step.part is Part.SECOND_HALF else 'first'}"
        if key not in self._runners:
            sources = REPOSITORY if step.version == TREE else self._directory / step.version
            if not sources.exists():
                unpack_release(step.version, sources)
            self._runners[key] = Runner("corpus.runner", sources, self._directory / f"{key}.log")
        self._runners[key].run([name, step.part.name, step.is_faust, str(place)])


def _read_with_imports(module):
    """The source texts of a module of the corpus, and of all such modules that it imports."""
    text = (REPOSITORY / "tests" / f"{module.replace('.', '/')}.py").read_text("utf-8")
    imported = re.findall(r"^from (corpus\.\S+) import", text, re.MULTILINE)
    return {text}.union(*map(_read_with_imports, imported))
