"""A clone of Faust's repository, which long tests find through the variable FAUST_REPO.

Its tests and examples need packages that nothing else here does, some in versions that our own
tests cannot use. They are installed into a cache folder that only those tests and examples import
from.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import faust
import pytest

PACKAGES = (
    "anyio==4.16.0",
    "asgiref==3.14.0",
    "django==5.2.20",
    "fastapi==0.168.3",
    "h11==0.16.0",
    "opentelemetry-api==1.46.2",
    "pytest==7.4.4",
    "pytest-aiohttp==1.1.1",
    "pytest-asyncio==0.23.8",
    "redis==8.2.1",
    "sqlparse==0.6.1",
    "starlette==1.11.2",
    "statsd==4.0.1",
    "uvicorn==0.58.0",
)
"""The packages that Faust's tests and examples need in addition to the locked ones."""

CACHE = Path(__file__).parents[3] / ".cache" / "faust-repository"
BROKER = re.compile(r"(?:aio)?kafka://[\w.:]*")


def require_faust_repo():
    """Return the folder that FAUST_REPO names; skip the test if the variable is not set."""
    if "FAUST_REPO" not in os.environ:
        pytest.skip(
            "FAUST_REPO names no copy of Faust's repository: git clone "
            "https://github.com/faust-streaming/faust, then make long FAUST_REPO=faust"
        )
    repository = Path(os.environ["FAUST_REPO"]).resolve()
    installed = Path(faust.__file__).parent
    sources = [each.relative_to(installed) for each in installed.rglob("*.py")]
    _, others, missing = filecmp.cmpfiles(installed, repository / "faust", sources, shallow=False)
    assert not others + missing, (
        f"{repository} is not at faust-streaming {faust.__version__}, which is installed: "
        f"{[*map(str, others + missing)][:5]} differ. Check that version out."
    )
    return repository


def copy_faust_folder(part, place, bootstrap=None):
    """Copy a folder of the repository, with the URL of each broker changed; returns the copy."""
    copy = Path(shutil.copytree(require_faust_repo() / part, place / part))
    if bootstrap is not None:
        for path in copy.rglob("*.py"):
            path.write_text(BROKER.sub(f"onceflow://{bootstrap}", path.read_text()))
    return copy


def packages():
    """The folder with the packages, installed once."""
    listed = CACHE / "installed"
    if not listed.exists() or listed.read_text() != "\n".join(PACKAGES):
        shutil.rmtree(CACHE, ignore_errors=True)
        pip = ["uv", "pip"] if shutil.which("uv") else [sys.executable, "-m", "pip"]
        options = ["--quiet", "--no-deps", "--target", str(CACHE)]
        subprocess.run([*pip, "install", *options, *PACKAGES], check=True)
        listed.write_text("\n".join(PACKAGES))
    return CACHE


def environment(*folders):
    """Variables with which a process finds the packages, and the modules in ``folders``."""
    return {"PYTHONPATH": os.pathsep.join(map(str, [packages(), *folders]))}
