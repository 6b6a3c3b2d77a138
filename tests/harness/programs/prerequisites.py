"""Programs that tests need beside Python: found on this machine, or unpacked without installing.

``make`` runs this module before it installs or tests anything, so it needs no more than Python.
It lists the programs that it can neither find nor unpack, with the command that installs them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from harness.programs.debian_packages import PackageUnavailable, ensure_unpacked, libraries

CACHE = Path.home() / ".cache/onceflow/programs"
"""For all clones of the repository; the Makefile has its ``bin`` in PATH as well."""

BESIDE_PATH = (
    "/usr/sbin",
    "/usr/libexec",
    *sorted(map(str, Path("/usr/lib").glob("postgresql/*/bin"))),
)
"""Directories outside of PATH in which systems install servers."""


@dataclass(frozen=True)
class Package:
    """A Debian package.

    Fields: its name, the folder of its programs, the programs that tests start, and the environment
    variables and trailing arguments that they need when unpacked instead of installed. In the last
    two, $root is the root of the unpacked files.
    """

    name: str
    folder: str
    programs: tuple[str, ...]
    variables: str = ""
    arguments: str = ""


PACKAGES = (
    Package("maven", "usr/share/maven/bin", ("mvn",)),
    Package("openssl", "usr/bin", ("openssl",), "OPENSSL_CONF=$root/etc/ssl/openssl.cnf"),
    Package("postgresql", "usr/lib/postgresql/*/bin", ("initdb", "postgres", "pg_basebackup")),
    Package(
        *("mariadb-server", "usr/*bin", ("mariadbd", "mariadb-install-db")),
        arguments="--basedir=$root/usr",
    ),
    Package("mariadb-client", "usr/bin", ("mariadb",)),
    Package("prometheus", "usr/bin", ("prometheus", "promtool")),
    Package(
        *("chromium", "usr/lib/chromium", ("chromium",)),
        "FONTCONFIG_PATH=$root/etc/fonts XDG_DATA_HOME=$root/usr/share",
    ),
)

LONG_PACKAGES = (
    Package("pgbouncer", "usr/sbin", ("pgbouncer",)),
    Package("redis-server", "usr/bin", ("redis-server",)),
)
"""Needed by long tests only, and unpacked only on request."""

CONDA_PACKAGES = {
    "mysql": ("mysql-server", "8.4", "mysqld"),
    "pgvector": ("postgresql", "18", "initdb", "pgvector=0.8"),
    "seaweedfs": ("seaweedfs", "4.18", "weed"),
}
"""The package, version, program and extensions of servers for long tests that Debian lacks.

Tests find a program as PROGRAM-VERSION, because MariaDB has a mysqld too.
"""

OTHER_NAMES = {"chromium": ("chromium-browser", "google-chrome")}
"""Alternative names under which a program is accepted."""

INSTALL = {
    "apt-get": ("apt-get update && apt-get install --no-install-recommends", {}),
    "dnf": (
        "dnf install",
        {
            "postgresql": "postgresql-server",
            "mariadb-client": "mariadb",
            "prometheus": "golang-github-prometheus",
        },
    ),
    "brew": ("brew install", {"mariadb-server": "mariadb", "mariadb-client": "mariadb"}),
}
"""For each package manager: its install command, and the package names that differ from Debian's.
"""


def search_path():
    """Return PATH, extended by the server directories and the unpacked programs."""
    places = (os.environ.get("PATH", os.defpath), *reversed(BESIDE_PATH), str(CACHE / "bin"))
    return os.pathsep.join(places)


def find(program):
    """The path of a program, or None."""
    names = (program, *OTHER_NAMES.get(program, ()))
    found = (shutil.which(name, path=search_path()) for name in names)
    return next(filter(None, found), None)


def require_program(program):
    """Return the path of a program; skip or fail the test if it is missing."""
    is_regular = any(program in each.programs for each in PACKAGES)
    target = "programs" if is_regular else "long-programs"
    return find(program) or skip_or_fail(f"{program} is missing: `make {target}` gets it")


def skip_or_fail(reason) -> NoReturn:
    """Skip a test that lacks a prerequisite, or fail it if CI=true."""
    import pytest  # noqa: PLC0415 - not there yet when make runs this module

    (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(reason)


def missing(names=()):
    """Return the packages that have a missing program; ``names`` selects the packages to check."""
    asked = [each for each in PACKAGES + LONG_PACKAGES if each.name in names] if names else PACKAGES
    return [each for each in asked if not all(map(find, each.programs))]


def install_command(packages):
    """Return the command that installs the packages on this system."""
    manager = next(filter(shutil.which, INSTALL), "apt-get")
    command, renamed = INSTALL[manager]
    return " ".join(
        dict.fromkeys((command, *(renamed.get(each.name, each.name) for each in packages)))
    )


def unpack(packages):
    """Unpack packages, and write a launcher script for each of their programs."""
    root = ensure_unpacked(CACHE, *(each.name for each in packages))
    beginning = f"#!/bin/sh\nroot='{root}'\nexport LD_LIBRARY_PATH='{libraries(root)}'"
    (CACHE / "bin").mkdir(exist_ok=True)
    for package in packages:
        for program in package.programs:
            path = next(root.glob(f"{package.folder}/{program}"), None)
            if path is None:
                raise PackageUnavailable(f"the package {package.name} has no program {program}")
            launcher = CACHE / "bin" / program
            launcher.write_text(
                f"{beginning} {package.variables}\nexec '{path}' \"$@\" {package.arguments}\n"
            )
            launcher.chmod(0o755)


def get_from_conda_forge(name):
    """Put one of ``CONDA_PACKAGES`` into the cache, unless its program is there."""
    package, version, program, *extensions = CONDA_PACKAGES[name]
    prefix, link = CACHE / name, CACHE / "bin" / f"{program}-{version}"
    if find(link.name):
        return
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)]
    command += ["--override-channels", "--channel", "conda-forge", f"{package}={version}"]
    command += extensions
    if shutil.which("micromamba") is None or subprocess.run(command, check=False).returncode:
        print(
            f"{package} {version} is missing, so its tests cannot run. Install micromamba, or link "
            f"its {program} into the PATH as {link.name}.",
            file=sys.stderr,
        )
        return
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(prefix / "bin" / program)


def main(names):
    """Returns the exit code: 0 if all of Debian's packages are there."""
    for name in sorted(CONDA_PACKAGES.keys() & names):
        get_from_conda_forge(name)
    if not (packages := missing(names)):
        return 0
    listed = ", ".join(each.name for each in packages)
    print(f"unpacking, without installing: {listed}. The first time takes some minutes", flush=True)
    try:
        unpack(packages)
    except PackageUnavailable as why:
        print(
            f"{why}\nMissing: {listed}. Install them: {install_command(packages)}", file=sys.stderr
        )
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
