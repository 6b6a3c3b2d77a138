"""A Docker engine for tests: the machine's own, or one that root starts from Debian's packages.

Where no engine runs, two are started. One builds images on the machine's network, because package
indexes are reached there. The other one runs them in a network namespace of its own, so that its
bridges, ports and firewall rules do not affect the machine. Where no image registry is reached, the
base images are stand-ins: see ``tests/containers``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.programs.debian_packages import PackageUnavailable, ensure_unpacked, libraries, mirror
from harness.programs.prerequisites import CACHE, skip_or_fail
from harness.waiting import until
from onceflow.localkafka.jars import find_java, prepare_classpath

STAND_INS = Path(__file__).parents[2] / "containers"
BASE_IMAGES = {
    "python": "python:3.14.8-slim-bookworm",
    "kafka": "apache/kafka:4.4.0",
    "prometheus": "prom/prometheus:v3.5.0",
    "node-exporter": "prom/node-exporter:v1.9.1",
}
"""The upstream images of ``docker/`` that tests run, by the directory of their stand-in."""

ENGINE = ("docker.io", "docker-cli", "docker-compose", "docker-buildx", "containerd", "tini")
WITH_COMPOSE = "trixie"
"""The first release of Debian whose Docker has ``docker compose``."""
NAMESPACE = f"onceflow-tests-{os.getpid()}"
"""Unique, because a run that is killed leaves its namespace behind."""


class Docker:
    """Calls ``docker`` with the environment variables that select one engine."""

    def __init__(self, environ=None):
        self.environ = {**os.environ, **(environ or {})}

    def __call__(self, *arguments, **options):
        """Run a command that must succeed, and return its output."""
        return self.attempt(*arguments, check=True, **options).stdout

    def attempt(self, *arguments, check=False, **options):
        """Run a command and return the completed process."""
        command = ["docker", *map(str, arguments)]
        options = {"env": self.environ, "capture_output": True, "text": True, **options}
        done = subprocess.run(command, check=False, **options)
        if check and done.returncode:
            raise AssertionError(f"{' '.join(command)}: {done.stderr[-2000:]}")
        return done

    def answers(self):
        """Whether the engine runs and has compose."""
        return shutil.which("docker", path=self.environ["PATH"]) is not None and all(
            self.attempt(*command).returncode == 0 for command in (["info"], ["compose", "version"])
        )


@contextmanager
def engines(folder):
    """Yield the engine that builds, and the one that runs; they may be the same."""
    own = Docker()
    if own.answers():
        yield own, own
        return
    if os.geteuid() != 0:
        skip_or_fail("no Docker engine with compose runs here, and only root can start one")
    try:
        programs = ensure_unpacked(CACHE, *ENGINE, release=WITH_COMPOSE)
        tools = ensure_unpacked(CACHE, "runc", "iptables", "mmdebstrap")
    except PackageUnavailable as why:
        skip_or_fail(f"no Docker engine runs here, and none can be started: {why}")
    plugins = folder / "client/cli-plugins"
    plugins.mkdir(parents=True)
    for each in programs.glob("usr/libexec/docker/cli-plugins/*"):
        (plugins / each.name).symlink_to(each)
    # An installation would create these symlinks.
    for name in ("iptables", "ip6tables"):
        (folder / "client" / name).symlink_to(tools / f"usr/sbin/{name}-nft")
    places = [root / part for root in (programs, tools) for part in ("usr/bin", "usr/sbin")]
    environ = {
        "PATH": os.pathsep.join(map(str, [*places, os.environ["PATH"], folder / "client"])),
        "DOCKER_CONFIG": str(folder / "client"),
        "LD_LIBRARY_PATH": libraries(tools),
        "XTABLES_LIBDIR": str(next(tools.glob("usr/lib/*/xtables"))),
    }
    with ExitStack() as running:
        building = running.enter_context(_engine(folder / "build", environ, HOST_NETWORK))
        running.enter_context(_namespace())
        yield building, running.enter_context(_engine(folder / "run", environ, OWN_NETWORK))


HOST_NETWORK = [
    *("dockerd", "--bridge=none", "--iptables=false", "--ip6tables=false"),
    *("--ip-forward=false", "--ip-masq=false"),
]
# "ip netns exec" would mount a new /sys, without control groups.
OWN_NETWORK = ["nsenter", f"--net=/run/netns/{NAMESPACE}", "dockerd"]


@contextmanager
def _namespace():
    subprocess.run(["ip", "netns", "add", NAMESPACE], check=True)
    try:
        inside = ["nsenter", f"--net=/run/netns/{NAMESPACE}"]
        subprocess.run([*inside, "ip", "link", "set", "lo", "up"], check=True)
        yield
    finally:
        subprocess.run(["ip", "netns", "delete", NAMESPACE], check=True)


@contextmanager
def _engine(folder, environ, command):
    """An engine with all its data in a folder."""
    folder.mkdir()
    docker = Docker({**environ, "DOCKER_HOST": f"unix://{folder}/socket"})
    places = {"host": f"unix://{folder}/socket", "data-root": folder / "data"}
    places |= {"exec-root": folder / "exec", "pidfile": folder / "pid"}
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [*command, *(f"--{name}={place}" for name, place in places.items())],
            env=docker.environ,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        until(lambda: docker.answers() or process.poll() is not None)
        if process.poll() is not None:
            *_, why = (folder / "log").read_text().splitlines()
            skip_or_fail(f"the Docker engine ended at once: {why}")
        yield docker
    finally:
        process.terminate()
        process.wait(60)
        for mounted in (folder / "exec/netns").glob("*"):
            subprocess.run(["umount", mounted], check=False, capture_output=True)


def ensure_base_images(docker, folder):
    """Pull the base images that ``docker/`` uses, or build stand-ins if that fails."""
    if all(docker.attempt("pull", each).returncode == 0 for each in BASE_IMAGES.values()):
        return
    root = folder / "debian.tar"
    source = f"deb {mirror()} bookworm main"
    options = ["--quiet", "--variant=apt", "--include=ca-certificates"]
    making = ["mmdebstrap", *options, "bookworm", root, source]
    subprocess.run(making, env=docker.environ, check=True)
    docker("import", root, "onceflow-tests/debian")
    for name, tag in BASE_IMAGES.items():
        place = folder / name
        shutil.copytree(STAND_INS / name, place)
        if name == "python":
            shutil.copy("/etc/ssl/certs/ca-certificates.crt", place)
            shutil.copytree(sys.base_prefix, place / "python", symlinks=True)
        elif name == "kafka":
            jars = Path(prepare_classpath(find_java(), lambda _: None)).parent
            shutil.copytree(jars, place / "libs")
        docker("build", "--network=host", f"--tag={tag}", place)
