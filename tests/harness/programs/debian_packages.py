"""Programs of Debian packages, unpacked into a cache and never installed: no service is started.

Neither root nor an installation is needed, only the package mirror that apt is configured with.
"""

from __future__ import annotations

import fcntl
import hashlib
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

_ARCHIVE = r"^(?:deb|URIs:)[^#\n]*?(https?://\S+/debian/?)\s"


class PackageUnavailable(Exception):  # noqa: N818 - named by what happened
    """A package cannot be obtained on this machine; the message gives the cause and a remedy."""


def ensure_unpacked(cache, *packages, release=None):
    """Fetch and unpack packages once, with their dependencies that are not installed.

    Packages of another Debian ``release`` come without dependencies, whose libraries would be
    incompatible. Return the root of the unpacked files; ``libraries(root)`` is for LD_LIBRARY_PATH.
    """
    named = hashlib.sha256(b"\0".join(name.encode() for name in packages)).hexdigest()[:12]
    root = Path(cache) / f"debian-{named}"
    for tool in ("apt-get", "dpkg"):
        if not root.exists() and shutil.which(tool) is None:
            raise PackageUnavailable(
                f"{tool} is missing; {packages[0]} comes from Debian's packages"
            )
    root.parent.mkdir(parents=True, exist_ok=True)
    with (root.parent / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            with tempfile.TemporaryDirectory(dir=root.parent, prefix="fetch-") as work:
                _unpack(packages, Path(work), release)
                (Path(work) / "root").rename(root)
    return root


def libraries(root):
    """The folders of shared libraries below a root."""
    found = {path.parent for path in root.glob("**/lib/*-linux-gnu*/**/lib*.so*")}
    return ":".join(map(str, sorted(found)))


def mirror():
    """The archive of Debian's packages that apt is configured with."""
    configured = Path("/etc/apt")
    files = [configured / "sources.list", *sorted(configured.glob("sources.list.d/*.*"))]
    for path in files:
        if path.suffix in {".list", ".sources"} and path.exists():
            found = re.search(_ARCHIVE, path.read_text(), re.MULTILINE)
            if found:
                return found[1]
    raise PackageUnavailable("apt is configured with no archive of Debian")


def _unpack(names, work, release):
    for folder in ("lists", "packages", "root"):
        (work / folder).mkdir()
    options = {
        # Only root may refresh the machine's lists, and a new installation has none.
        "Dir::State::Lists": work / "lists",
        "Dir::Cache": work,
        "Acquire::Languages": "none",
        "APT::Sandbox::User": "root",
        "Debug::NoLocking": 1,
    }
    if release is not None:
        signed = "signed-by=/usr/share/keyrings/debian-archive-keyring.gpg"
        (work / "sources.list").write_text(f"deb [{signed}] {mirror()} {release} main\n")
        options |= {"Dir::Etc::SourceList": work / "sources.list", "Dir::Etc::SourceParts": "-"}
    apt = ["apt-get", "-q", *(f"-o{name}={value}" for name, value in options.items())]
    # Errors are only printed: one of several mirrors may be broken but not needed.
    subprocess.run([*apt, "update"], stdout=subprocess.DEVNULL, check=False)
    needed = {*names}
    if release is None:
        plan = _run([*apt, "--simulate", "--no-install-recommends", "install", *names], work)
        needed |= {*re.findall(r"^Inst (\S+)", plan, re.MULTILINE)}
    _run([*apt, "download", *sorted(needed)], work / "packages")
    for package in sorted((work / "packages").glob("*.deb")):
        _run(["dpkg", "-x", str(package), str(work / "root")], work)
    for link in (work / "root").rglob("*"):
        if link.is_symlink() and (target := str(link.readlink())).startswith("/"):
            _relativize_symlink(link, target, work / "root")


def _relativize_symlink(link, target, root):
    """Make an absolute symlink relative if its target exists in the unpacked packages."""
    if (root / target[1:]).exists():
        link.unlink()
        link.symlink_to("../" * (len(link.relative_to(root).parts) - 1) + target[1:])


def _run(command, directory):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode:
        said = done.stderr.strip()[-300:] or "no reason given"
        raise PackageUnavailable(f"{command[0]} cannot get them: {said}")
    return done.stdout
