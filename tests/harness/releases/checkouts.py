"""The released commits, taken from the repository's history and run in the present environment."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
import tomllib
from pathlib import Path

import pytest

from harness.releases.versions import COMMITS

REPOSITORY = Path(__file__).parents[3]
PATHS = "app/onceflow", "consensus/onceflow_consensus", "pyproject.toml"


def unpack_release(release, directory):
    """Put the packages of a released version into a directory; fail if the history lacks it."""
    packed = subprocess.run(
        ["git", "archive", COMMITS[release], *PATHS],
        cwd=REPOSITORY,
        capture_output=True,
        check=False,
    )
    if packed.returncode:
        pytest.fail(
            f"The release {release} is not in the repository's history. In a shallow clone, run "
            f"`git fetch --unshallow`. git says: {packed.stderr.decode()}"
        )
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(directory)
    _write_metadata(directory)


def _write_metadata(directory):
    """Hide the installed version's entry points, through which Faust imports modules by name."""
    project = tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))["project"]
    metadata = directory / "app" / f"onceflow-{project['version']}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: onceflow\nVersion: {project['version']}\n")
    lines = []
    for group, entries in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines))


def python_path(directory):
    """The PYTHONPATH with which a process imports the packages in a directory, and the tests."""
    sources = directory / "app", directory / "consensus", REPOSITORY / "tests"
    return os.pathsep.join(map(str, sources))
