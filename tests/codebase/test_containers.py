"""What ``docker/`` says against the code and the published schema, without a container engine.

Every command of compose has to parse, every variable has to be read, every file that is mounted has
to exist. What only an engine can tell is tried where one is at hand.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import kubernetes_validate
import pytest
from ruamel.yaml import YAML
from typer.main import get_command

from codebase.sources import ROOT, expect_none, production
from onceflow import cli
from onceflow.cli.coordinator_options import CoordinatorNodeOptions, parse_member
from onceflow.localkafka.cluster_config import BrokerNode, format_server_properties
from onceflow.settings import BROKER_VARIABLE, Settings

DOCKER = ROOT / "docker"
COMPOSE = DOCKER / "compose.yaml"
OBSERVABILITY = DOCKER / "compose.observability.yaml"
EXAMPLE = DOCKER / "example" / "compose.yaml"
DOCKERFILE = DOCKER / "Dockerfile"
KUBERNETES = sorted((DOCKER / "kubernetes").glob("*.yaml"))
VERSIONS_OF_KUBERNETES = ("1.29", "1.37")
"""The first one where all that the examples use is on by default, and the newest."""
PROGRAMS = Path(sys.executable).parent

KAFKA_PLACES = {
    "process.roles",
    "node.id",
    "controller.quorum.voters",
    "listeners",
    "advertised.listeners",
    "controller.listener.names",
    "inter.broker.listener.name",
    "listener.security.protocol.map",
    "log.dirs",
}
"""Where a broker is and who its peers are: what differs between containers and processes."""


def load(path: Path):
    return YAML(typ="safe").load(path.read_text("utf-8"))


def services(*paths: Path) -> dict[str, dict]:
    return {name: each for path in paths for name, each in load(path)["services"].items()}


def ours() -> dict[str, dict]:
    """Services that run our image."""
    return {
        name: each for name, each in services(COMPOSE).items() if each["image"] == "onceflow-demo"
    }


def instructions(text: str) -> list[tuple[str, str]]:
    """A Dockerfile's instructions, each with what follows it, continued lines joined."""
    joined = re.sub(r"\\\n", " ", re.sub(r"^#.*\n", "", text, flags=re.MULTILINE))
    lines = [line.split(None, 1) for line in joined.splitlines() if line.strip()]
    return [(line[0], " ".join(line[1].split())) for line in lines]


def faults(text: str) -> list[str]:
    """What breaks the rules: pinned bases, no ADD, no root, and exec form for what is run."""
    found = []
    users: dict[str, str] = {}
    stage, user = "", "root"
    for word, rest in instructions(text):
        if word == "FROM":
            base, *name = re.split(r" AS ", rest)
            if base not in users and not re.search(r":\d+\.\d+\.\d+|@sha256:", base):
                found.append(f"FROM {base} is not pinned")
            user = users.get(base, "root")
            stage = "".join(name)
        if word == "ADD":
            found.append("ADD fetches and unpacks by surprise; use COPY")
        if word == "USER":
            user = rest
        users[stage] = user
        run = rest.partition("CMD ")[2] if word == "HEALTHCHECK" else rest
        if word in {"CMD", "ENTRYPOINT", "HEALTHCHECK"} and not run.startswith("["):
            found.append(f"{word} is not in exec form: a shell would take the signals")
    if not re.fullmatch(r"[1-9]\d*(:\d+)?", user):
        found.append(f"USER is {user}: name a number that is not root's")
    return found


def parsed(service: dict):
    """Read a service's command line as the command would; raises where it is wrong.

    Gives the command, and its parameters by name.
    """
    command = get_command(cli.app)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in service.get("environment", {}).items():
            patch.setenv(name, str(value))
        context = command.make_context("onceflow", list(service["command"]))
        while hasattr(command, "resolve_command"):
            name, command, rest = command.resolve_command(
                context, [*context._protected_args, *context.args]
            )
            context = command.make_context(name, rest, parent=context)
    return command, context.params


def pins(path: Path) -> dict[str, str]:
    """Requirements of a lock by name, each with its version and hashes.

    Environment markers are left out: development may need a package on more platforms.
    """
    text = re.sub(r" ; .*(?= \\$)", "", path.read_text("utf-8"), flags=re.MULTILINE)
    parts = re.split(r"^(?=\w)", text, flags=re.MULTILINE)
    return {part.partition("==")[0]: part for part in parts if part}


def mounts(path: Path) -> list[tuple[str, str]]:
    """Sources of all mounts of a compose file, each with its service."""
    return [
        (name, mount.partition(":")[0])
        for name, service in services(path).items()
        for mount in service.get("volumes", [])
    ]


def test_the_image_keeps_the_rules():
    expect_none(faults(DOCKERFILE.read_text("utf-8")))


def test_a_dockerfile_that_breaks_the_rules_is_recognised():
    assert faults('FROM a:1.2.3\nUSER 1:1\nCMD ["x"]\n') == []
    bad = "FROM debian:latest AS b\nADD x /\nFROM b\nHEALTHCHECK --interval=1s CMD x\nCMD x\n"
    assert len(faults(bad)) == 5
    assert faults("FROM a:1.2.3\nUSER 5\nFROM b:1.2.3\n") == [
        "USER is root: name a number that is not root's"
    ]


def test_hadolint_finds_nothing_in_the_image():
    done = subprocess.run(
        [PROGRAMS / "hadolint", DOCKERFILE], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_what_the_image_copies_is_there_and_not_ignored():
    sources = [
        source
        for word, rest in instructions(DOCKERFILE.read_text("utf-8"))
        if word == "COPY" and "--from" not in rest
        for source in rest.split()[:-1]
    ]
    assert sources
    expect_none(source for source in sources if not (ROOT / source).exists())
    kept = (DOCKER / "Dockerfile.dockerignore").read_text("utf-8").split("!")[1:]
    roots = {line.split()[0].partition("/")[0] for line in kept}
    expect_none(source for source in sources if source.partition("/")[0] not in roots)


@pytest.mark.parametrize(("lock", "extras"), [("requirements.lock", []), ("demo.lock", ["demo"])])
def test_the_locks_of_the_image_are_parts_of_the_lock(lock, extras):
    whole = pins(ROOT / "requirements.lock")
    image = pins(DOCKER / lock)
    expect_none(name for name, pin in image.items() if whole.get(name) != pin)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    wanted = [*project["dependencies"]]
    for extra in extras:
        wanted += project["optional-dependencies"][extra]
    names = {re.match(r"[\w-]+", each)[0].lower() for each in wanted}
    # If something is absent: docker/README.md has the commands that make the locks again.
    expect_none(names - image.keys())
    assert "hatchling" in pins(DOCKER / "build.lock")


@pytest.mark.parametrize(
    "path", [COMPOSE, OBSERVABILITY, EXAMPLE], ids=["demo", "monitoring", "example"]
)
def test_compose_files_are_what_the_specification_allows(path):
    command = [sys.executable, "-m", "check_jsonschema", "--builtin-schema", "vendor.compose-spec"]
    done = subprocess.run([*command, path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_docker_itself_reads_the_compose_files():
    docker = shutil.which("docker")
    config = ["compose", "--file", COMPOSE, "--file", OBSERVABILITY, "config", "--quiet"]
    if docker is None:
        pytest.skip("no docker here; the files were checked by their schema alone")
    if subprocess.run([docker, "compose", "version"], capture_output=True, check=False).returncode:
        pytest.skip("this docker has no compose; the files were checked by their schema alone")
    subprocess.run([docker, *config], check=True)


def test_commands_of_compose_exist():
    assert {each["command"][0] for each in ours().values()} == {"worker", "meta", "demo"}
    for service in ours().values():
        parsed(service)


def test_a_command_that_does_not_exist_is_recognised():
    for wrong in (["worker"], ["meta", "serve", "--di=x"], ["demo", "publish", "--rate=x"]):
        with pytest.raises(Exception, match=r"(?i)missing|no such|should be a valid"):
            parsed({"command": wrong})


def test_compose_coordinator_nodes_form_a_cluster_that_clients_find():
    members = {name: each for name, each in ours().items() if each["command"][0] == "meta"}
    assert len(members) == 3
    served = [parsed(each)[1] for each in members.values()]
    assert len({tuple(params["member"]) for params in served}) == 1
    listed = dict(map(parse_member, served[0]["member"]))
    assert {params["peer_id"] for params in served} == set(listed)
    assert {addresses.peer.host for addresses in listed.values()} == set(members)
    clients = ",".join(f"{each.client.host}:{each.client.port}" for each in listed.values())
    workers = [each for each in ours().values() if each["command"][0] == "worker"]
    assert {each["environment"]["ONCEFLOW_COORDINATOR"] for each in workers} == {clients}


def test_variables_of_compose_are_read():
    demo = {
        name
        for module in production()
        if module.subpackage == "demo"
        for name in re.findall(r'"(ONCEFLOW_DEMO_\w+)"', module.text)
    }
    for service in ours().values():
        command, _ = parsed(service)
        known = {str(each.envvar) for each in command.params if each.envvar} | demo
        known |= {BROKER_VARIABLE, *(f"ONCEFLOW_{name.upper()}" for name in Settings.model_fields)}
        environment = service["environment"]
        expect_none(environment.keys() - known)
        # Values are checked as well, the way a process does at its start.
        Settings.load({}, {name: str(value) for name, value in environment.items()})


def test_workers_get_the_time_that_draining_takes():
    bound_s = 2 * Settings.load({}, {}).record_timeout_s
    for service in ours().values():
        if service["command"][0] == "worker":
            assert int(service["stop_grace_period"].removesuffix("s")) > bound_s


def test_compose_workers_keep_replicas_in_different_failure_domains():
    workers = [each for each in ours().values() if each["command"][0] == "worker"]
    settings = [Settings.load({}, each["environment"]) for each in workers]
    assert {(each.standby_replicas, each.on_stop) for each in settings} == {(1, "leave")}
    assert len({each.failure_domain for each in settings}) == len(workers) > 1


@pytest.mark.parametrize("name", ["worker", "worker-1", "worker-2"])
def test_compose_waits_for_a_warm_up(name):
    service = services(COMPOSE, EXAMPLE)[name]
    check, settings = service["healthcheck"], Settings.load({}, service["environment"])
    assert "/health/ready" in check["test"][-1]
    assert int(check["start_period"].removesuffix("s")) > settings.warm_up_timeout_s


def test_what_is_mounted_exists_and_what_is_awaited_has_a_health_check():
    every = services(COMPOSE, OBSERVABILITY)
    for path in (COMPOSE, OBSERVABILITY):
        volumes = load(path)["volumes"]
        expect_none(
            f"{name}: {source}"
            for name, source in mounts(path)
            if source not in volumes and not (source[0] == "." and (DOCKER / source).exists())
        )
    for name, service in every.items():
        for awaited in service.get("depends_on", {}):
            assert "healthcheck" in every[awaited] or awaited in ours(), f"{name}: {awaited}"


def test_containers_are_limited_pinned_and_unprivileged():
    for name, service in services(COMPOSE, OBSERVABILITY).items():
        assert {"mem_limit", "cpus"} <= service.keys(), name
        pinned = name in ours() or re.search(r":v?\d+\.\d+\.\d+$", service["image"])
        assert pinned, service["image"]
        for port in service.get("ports", []):
            assert port.startswith("127.0.0.1:"), f"{name}: {port}"
        if not service["image"].startswith("apache/kafka"):
            assert service["read_only"], name
            assert service["cap_drop"] == ["ALL"], name


def test_brokers_are_set_up_as_those_that_are_tested():
    brokers = [each for name, each in services(COMPOSE).items() if name.startswith("kafka-")]
    assert len(brokers) == 3
    nodes = [BrokerNode(number, 0, 0) for number in (1, 2, 3)]
    tested = dict(
        line.split("=", 1)
        for line in format_server_properties(nodes[0], nodes, Path("data"), {}).splitlines()
    )
    for broker in brokers:
        properties = {
            name.removeprefix("KAFKA_").lower().replace("_", "."): value
            for name, value in broker["environment"].items()
            if name.startswith("KAFKA_") and name != "KAFKA_HEAP_OPTS"
        }
        assert properties.keys() >= KAFKA_PLACES
        for name in properties.keys() - KAFKA_PLACES:
            assert properties[name] == tested[name], name
    pom = (ROOT / "app/onceflow/localkafka/pom.xml").read_text("utf-8")
    version = re.search(r"<kafka.version>(.+)</kafka.version>", pom)[1]
    assert {each["image"] for each in brokers} == {f"apache/kafka:{version}"}


def test_prometheus_scrapes_every_process_and_reads_every_rule():
    config = load(DOCKER / "prometheus" / "prometheus.yml")
    targets = {
        target
        for job in config["scrape_configs"]
        for targets in job["static_configs"]
        for target in targets["targets"]
    }
    with_metrics = {name for name, each in ours().items() if "ONCEFLOW_HTTP" in each["environment"]}
    assert targets == {f"{name}:9464" for name in with_metrics} | {"exit-codes:9100"}
    assert len(targets) == 6
    mounted = {source for name, source in mounts(OBSERVABILITY) if name == "prometheus"}
    for file in config["rule_files"]:
        assert (DOCKER / "prometheus" / file).exists()
        assert f"./prometheus/{file}" in mounted


def test_prometheus_itself_reads_its_configuration(prometheus_programs):
    subprocess.run(
        [
            prometheus_programs / "promtool",
            *("check", "config", DOCKER / "prometheus" / "prometheus.yml"),
        ],
        check=True,
        capture_output=True,
    )


def test_grafana_finds_its_source_and_the_dashboards():
    grafana = services(OBSERVABILITY)["grafana"]
    places = {
        inside: DOCKER / source
        for source, inside, *_ in (mount.split(":") for mount in grafana["volumes"])
    }
    provisioning = DOCKER / "grafana" / "provisioning"
    (provider,) = load(provisioning / "dashboards" / "onceflow.yaml")["providers"]
    folder = places[provider["options"]["path"]]
    dashboards = [json.loads(path.read_text("utf-8")) for path in folder.glob("*.json")]
    assert dashboards
    assert len({each["uid"] for each in dashboards}) == len(dashboards)
    home = grafana["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert (folder / Path(home).name).exists()
    (source,) = load(provisioning / "datasources" / "prometheus.yaml")["datasources"]
    assert source["url"] == "http://prometheus:9090"
    assert source["isDefault"]


def manifests(*paths: Path) -> list[dict]:
    """All objects of Kubernetes' manifests."""
    yaml = YAML(typ="safe")
    return [each for path in paths for each in yaml.load_all(path.read_text("utf-8"))]


def pods() -> dict[str, dict]:
    """The pods that the examples start, by the name of their container."""
    sets = [each for each in manifests(*KUBERNETES) if each["kind"] == "StatefulSet"]
    found = [each["spec"]["template"]["spec"] for each in sets]
    return {pod["containers"][0]["name"]: pod for pod in found}


def service_of(container: dict) -> dict:
    """A container of Kubernetes as a service of compose, with values that a cluster fills in."""
    environment = {each["name"]: each.get("value", "1") for each in container["env"]}
    command = [re.sub(r"\$\((\w+)\)", lambda m: environment[m[1]], a) for a in container["args"]]
    names = {"MEMBER"}  # only the command line reads it
    return {
        "command": command,
        "environment": {name: value for name, value in environment.items() if name not in names},
    }


@pytest.mark.parametrize("version", VERSIONS_OF_KUBERNETES)
def test_kubernetes_takes_the_examples(version):
    for each in manifests(*KUBERNETES):
        if each["kind"] == "ScaledObject":
            # KEDA makes a HorizontalPodAutoscaler of it, and passes this part on as it is.
            behavior = each["spec"]["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
            scaled = {
                "scaleTargetRef": {**each["spec"]["scaleTargetRef"], "apiVersion": "apps/v1"},
                "maxReplicas": each["spec"]["maxReplicaCount"],
                "behavior": behavior,
            }
            each |= {
                "apiVersion": "autoscaling/v2",
                "kind": "HorizontalPodAutoscaler",
                "spec": scaled,
            }
        kubernetes_validate.validate(each, version, strict=True)


def test_pods_are_started_with_what_the_code_reads():
    assert pods().keys() == {"worker", "member"}
    for pod in pods().values():
        [container] = pod["containers"]
        service = service_of(container)
        parsed(service)
        Settings.load({}, service["environment"])
        assert container["securityContext"]["readOnlyRootFilesystem"]
        assert not pod["enableServiceLinks"]
    bound_s = 2 * Settings.load({}, {}).record_timeout_s
    assert pods()["worker"]["terminationGracePeriodSeconds"] > bound_s


def test_coordinator_nodes_have_what_they_need_to_listen_beyond_loopback():
    [container] = pods()["member"]["containers"]
    members = [each for each in ours().values() if each["command"][0] == "meta"]
    for service in (service_of(container), *members):
        params = parsed(service)[1]
        names = ("directory", "peer_tls", "client_tls", "token_file", "exposure")
        options = CoordinatorNodeOptions(**{name: params[name] for name in names})
        for _, addresses in map(parse_member, params["member"]):
            options.check_exposure(addresses)
    mounts = {each["mountPath"] for each in container["volumeMounts"]}
    params = parsed(service_of(container))[1]
    folders = params["peer_tls"], params["client_tls"], Path(params["token_file"]).parent
    assert {*map(str, folders)} <= mounts


def test_pods_keep_replicas_on_other_nodes():
    [container] = pods()["worker"]["containers"]
    settings = Settings.load({}, service_of(container)["environment"])
    assert settings.standby_replicas == 1
    [domain] = [each for each in container["env"] if each["name"] == "ONCEFLOW_FAILURE_DOMAIN"]
    assert domain["valueFrom"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}


def test_pods_restart_without_a_rebalance_and_a_scale_in_does_not_undo_itself():
    [container] = pods()["worker"]["containers"]
    settings = Settings.load({}, service_of(container)["environment"])
    assert settings.keeps_place
    assert settings.session_timeout_ms > Settings.load({}, {}).session_timeout_ms
    [scaled] = [each for each in manifests(*KUBERNETES) if each["kind"] == "ScaledObject"]
    behavior = scaled["spec"]["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    assert (
        behavior["scaleUp"]["stabilizationWindowSeconds"] > 2 * settings.session_timeout_ms / 1000
    )


def test_a_rolling_update_waits_for_a_warm_up_and_no_probe_kills_it():
    objects = {each["kind"]: each for each in manifests(DOCKER / "kubernetes" / "workers.yaml")}
    assert objects["StatefulSet"]["spec"]["updateStrategy"] == {"type": "RollingUpdate"}
    [container] = pods()["worker"]["containers"]
    paths = {name: each["httpGet"]["path"] for name, each in container.items() if "Probe" in name}
    assert paths == {
        "startupProbe": "/health/live",
        "livenessProbe": "/health/live",
        "readinessProbe": "/health/ready",
    }


def test_autoscaling_goes_by_a_metric_that_is_exported():
    [scaled] = [each for each in manifests(*KUBERNETES) if each["kind"] == "ScaledObject"]
    for trigger in scaled["spec"]["triggers"]:
        assert all(isinstance(value, str) for value in trigger["metadata"].values())
        [metric] = re.findall(r"onceflow_\w+", trigger["metadata"]["query"])
        assert metric in (ROOT / "app/docs/metrics.md").read_text("utf-8")


def test_each_scheduled_savepoint_has_its_own_location_and_the_workers_image():
    [job] = manifests(DOCKER / "kubernetes" / "savepoints.yaml")
    [container] = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    service = service_of(container)
    command, parameters = parsed(service)
    assert (command.name, parameters["location"]) == ("create", "s3://backups/shop/1")
    assert container["image"] == pods()["worker"]["containers"][0]["image"]
    assert service["environment"]["TMPDIR"] == container["volumeMounts"][0]["mountPath"]
