"""Runs designs on the last release and on the working tree, and caches the outcomes."""

from __future__ import annotations

import hashlib
import pickle
import sys
import threading
from dataclasses import asdict
from functools import cache
from pathlib import Path

from corpus.generated.source import write_source
from corpus.generated.traffic import list_inputs
from corpus.runs import CACHE, TREE, Runner, clean_cache, list_libraries
from harness.releases.checkouts import PATHS, REPOSITORY, unpack_release


class Runs:
    """The runs of all designs. Each thread that asks for one has its own processes."""

    def __init__(self, directory, *, is_verbose=False):
        self._directory = directory
        self._is_verbose = is_verbose
        self._runners = {}
        self._lock = threading.Lock()
        clean_cache()
        self._environment = sys.version, list_libraries(), _hash_files(_RUNNER_FILES)

    def outcome(self, design, version, timing=0):
        """Return the `Outcome` of a design on a release or `TREE`.

        ``timing`` is the seed of the simulation's delays.
        """
        code = _hash_working_tree() if version == TREE else version
        given = write_source(design), list_inputs(design), design, timing
        name = hashlib.sha256(repr((self._environment, code, given)).encode()).hexdigest()
        cached = CACHE / f"{name}.pickle"
        if self._is_verbose or not cached.exists():
            written = cached.with_suffix(f".{threading.get_native_id()}")
            job = {
                "design": asdict(design),
                "timing": timing,
                "is_verbose": self._is_verbose,
                "path": str(written),
            }
            self._get_runner(version).run(job)
            written.replace(cached)
        return pickle.loads(cached.read_bytes())

    def close(self):
        for runner in self._runners.values():
            runner.close()

    def _get_runner(self, version):
        key = f"{version}-{threading.get_native_id()}"
        with self._lock:
            if key not in self._runners:
                sources = REPOSITORY if version == TREE else self._directory / version
                if not sources.exists():
                    unpack_release(version, sources)
                log = None if self._is_verbose else self._directory / f"{key}.log"
                self._runners[key] = Runner("corpus.generated.runner", sources, log)
        return self._runners[key]


_RUNNER_FILES = [
    Path(__file__).with_name(f"{name}.py") for name in ("outcome", "outside", "runner", "traffic")
]


def _hash_files(paths):
    return hashlib.sha256(b"".join(each.read_bytes() for each in paths)).hexdigest()


@cache
def _hash_working_tree():
    return _hash_files(sorted(each for path in PATHS for each in (REPOSITORY / path).rglob("*.py")))
