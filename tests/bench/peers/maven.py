"""Java programs of the peers: each is built once by Maven, into the cache."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from bench.places import CACHE, PEERS, NotRun, fingerprint
from onceflow.errors import ConfigError
from onceflow.localkafka.jars import find_java, get_java_home

BUILD_S = 600


def built(name):
    """Build a program, once for each content of its sources; returns Java and the class path.

    Args:
        name: of its folder beside this file, which is its Maven artifact as well.

    Raises:
        NotRun: there is no JDK or Maven, or the build failed.
    """
    try:
        java = find_java()
    except ConfigError as error:
        raise NotRun(str(error)) from error
    sources = PEERS / name
    files = sorted(path for path in sources.rglob("*") if path.is_file())
    place = CACHE / f"{name}-{fingerprint(*(path.read_bytes() for path in files))}"
    if not place.is_dir():
        _build(java, sources, place)
    return java, f"{place}/target/{name}-1.jar:{place}/libs/*"


def _build(java, sources, place):
    maven = shutil.which("mvn")
    if maven is None:
        raise NotRun("Maven is needed to build the program, and mvn is not on PATH")
    home = get_java_home(java)
    if not (home / "bin" / "javac").exists():
        raise NotRun(f"{home} has no javac: a JDK is needed to build the program")
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE, prefix="building-") as name:
        work = Path(name) / "program"
        shutil.copytree(sources, work)
        goals = ["package", "dependency:copy-dependencies", "-DincludeScope=runtime"]
        try:
            outcome = subprocess.run(
                [maven, "-q", "-B", *goals, f"-DoutputDirectory={work}/libs"],
                cwd=work,
                env={**os.environ, "JAVA_HOME": str(home)},
                capture_output=True,
                text=True,
                timeout=BUILD_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise NotRun(f"Maven did not build the program within {BUILD_S} s") from error
        if outcome.returncode:
            said = [line for line in outcome.stdout.splitlines() if "ERROR" in line][:2]
            raise NotRun(f"Maven could not build the program: {' '.join(said)}")
        work.rename(place)
