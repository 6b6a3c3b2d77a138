"""``docker/`` on a real container engine: the images, the cluster under kills, and the example."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from codebase.sources import ROOT
from harness.programs.docker_engine import BASE_IMAGES, Docker, engines, ensure_base_images
from harness.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]  # images are built first

PROJECT = "onceflow-tests"
DEMO = "onceflow.demo.app:app"
WORKERS = ("worker-1", "worker-2")
IS_READY = "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/health/ready', timeout=3)"

ORDERS = '{"customer": "ann", "cents": 300}\n{"customer": "ann", "cents": 500}\n'


@pytest.fixture(scope="module")
def docker(tmp_path_factory):
    """An engine that has the images of ``docker/``, and builds others with ``docker.building``."""
    folder = tmp_path_factory.mktemp("docker")
    with engines(folder) as (building, running):
        ensure_base_images(building, folder)
        build = ["build", "--network=host", "--file=docker/Dockerfile"]
        building(*build, "--tag=onceflow", ".", cwd=ROOT)
        building(*build, "--target=demo", "--tag=onceflow-demo", ".", cwd=ROOT)
        running.take = lambda *images: hand_over(building, running, images)
        running.building = building
        running.take("onceflow-demo", *BASE_IMAGES.values())
        yield running


def hand_over(building, running, images):
    if running is building:
        return
    with subprocess.Popen(
        ["docker", "save", *images], env=building.environ, stdout=subprocess.PIPE
    ) as saved:
        subprocess.run(["docker", "load"], env=running.environ, stdin=saved.stdout, check=True)


class Services:
    """The services of some Compose files, except Grafana."""

    def __init__(self, docker, files):
        paths = os.pathsep.join(map(str, files))
        project = {"COMPOSE_FILE": paths, "COMPOSE_PROJECT_NAME": PROJECT}
        self.docker = Docker({**docker.environ, **project})

    def __call__(self, *arguments, **options):
        return self.docker("compose", *arguments, **options)

    def run(self, service, command, **options):
        """Run a command in a container that runs; its output."""
        return self("exec", "-T", service, *command.split(), **options)

    def up(self):
        names = {*self("config", "--services").split()} - {"grafana"}
        self("up", "--detach", "--no-build", *sorted(names))

    def is_ready(self, worker):
        tried = self.docker.attempt("compose", "exec", "-T", worker, "python", "-c", IS_READY)
        return tried.returncode == 0

    def wait_ready(self, *workers):
        until(lambda: all(map(self.is_ready, workers)), lambda: self("logs", "--tail=20"))


@pytest.fixture
def services(docker, tmp_path):
    """Starts services, and removes them with all their data before the test's files go."""
    del tmp_path
    with ExitStack() as ending:

        def start(*files):
            made = Services(docker, files)
            ending.callback(made, "down", "--volumes", "--timeout=40")
            made.up()
            return made

        yield start


def flights_committed(cluster):
    """How many flights are committed; 0 if the worker's container starts again meanwhile.

    A worker with sinks does so when its group's broker dies and its partitions are given away.
    """
    command = f"compose exec -T worker-2 onceflow lag {DEMO} -o json".split()
    asked = cluster.docker.attempt(*command)
    if asked.returncode:
        return 0
    rows = json.loads(asked.stdout)["partitions"]
    return sum(row["committed"] or 0 for row in rows if row["topic"] == "flights")


def query_prometheus(cluster, expression):
    """Return the values of a query's series."""
    url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': expression})}"
    response = json.loads(cluster.run("prometheus", f"wget --quiet --output-document=- {url}"))
    return [float(each["value"][1]) for each in response["data"]["result"]]


def test_the_cluster_continues_when_parts_of_it_are_killed(services):
    cluster = services(ROOT / "docker/compose.yaml", ROOT / "docker/compose.observability.yaml")
    cluster.wait_ready(*WORKERS)
    until(lambda: flights_committed(cluster) >= 200)
    # The targets are two workers, three coordinator nodes and the exporter of exit codes.
    until(lambda: query_prometheus(cluster, "up") == [1] * 6)
    until(lambda: query_prometheus(cluster, "app:onceflow_workers:count") == [2])
    until(lambda: query_prometheus(cluster, "cluster:onceflow_meta_leaders:sum") == [1])
    until(lambda: query_prometheus(cluster, "app:onceflow_records_consumed:rate1m > 0"))
    cluster.run("worker-1", f"onceflow txn list --app {DEMO}")
    cluster.run("worker-1", "onceflow meta status --endpoints meta-1:7401")
    before = flights_committed(cluster)
    cluster("kill", "worker-1", "kafka-2", "meta-3")
    until(lambda: flights_committed(cluster) >= before + 200)
    until(lambda: query_prometheus(cluster, "cluster:onceflow_meta_members:count") == [2])
    cluster.up()  # restarts the killed containers
    cluster.wait_ready(*WORKERS)
    cluster("stop", "worker-1")
    [stopped] = cluster("ps", "--all", "--quiet", "worker-1").split()
    assert cluster.docker("inspect", "--format={{.State.ExitCode}}", stopped).strip() == "0"


def test_the_program_of_the_readme_runs_in_a_container(services, docker, tmp_path):
    """With the steps of ``containers.md``, and one more library in the image."""
    shutil.copytree(ROOT / "docker/example", tmp_path, dirs_exist_ok=True)
    readme = (ROOT / "README.md").read_text("utf-8")
    (tmp_path / "shop.py").write_text(re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1])
    docker.building("build", "--network=host", "--tag=shop", ".", cwd=tmp_path)
    docker.take("shop")
    shop = services(tmp_path / "compose.yaml")
    shop.wait_ready("worker")
    shop.run("worker", "onceflow topic send shop:app orders --key customer", input=ORDERS)
    until(lambda: "800" in shop.run("worker", "onceflow state get shop:app spent ann"))
    assert "fastavro" in shop.run("worker", "pip list")
