"""A worker on a real Kafka that requires a certificate and a password."""

from __future__ import annotations

import json
import re
import sqlite3
import subprocess
import time
import urllib.error
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from harness.commands.operated_app import OperatedApp
from harness.kafka.topics import read_committed_records
from harness.waiting import until
from harness.workers.app_workers import LONG_TIMEOUTS, Program, Worker
from onceflow.errors import ConfigError
from onceflow.localkafka import LocalKafka
from onceflow.localkafka.cluster_config import (
    BrokerNode,
    ClusterLayout,
    find_free_ports,
    save_cluster_layout,
)
from onceflow.sinks import Kafka
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.kafka

CERTIFICATES = Path(__file__).parents[1] / "harness" / "certificates" / "ours"
PASSWORD = "a password; with = signs"
TOKEN = "0123456789abcdef-of-the-page"
AUDITED = "-Dorg.slf4j.simpleLogger.log.kafka.authorizer.logger=debug"
"""Lets the broker log which rights are used."""

SOURCE = """
    import os
    import faust

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        topic_replication_factor=1, consumer_auto_offset_reset="earliest",
    )
    inputs = app.topic(os.environ.get("IN", "in"), key_type=str, value_type=int)
    sums = app.topic(os.environ.get("OUT", "out"), key_type=str, value_type=int)
    totals = app.Table("totals", default=int)

    @app.agent(inputs)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""


def secured(folder: Path) -> tuple[LocalKafka, int]:
    """A Kafka whose second listener needs mutual TLS, and SCRAM or OAuth; and that port."""
    plain, secure, controller = find_free_ports(3)
    folder.mkdir()
    save_cluster_layout(
        folder, ClusterLayout("kAAAAAAAAAAAAAAAAAAAAA", (BrokerNode(1, plain, controller),))
    )
    # Java reads keys of this form only.
    key = subprocess.run(
        ["openssl", "pkcs8", "-topk8", "-nocrypt", "-in", CERTIFICATES / "tls.key"],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout
    keys = folder / "keys.pem"
    keys.write_text(key + (CERTIFICATES / "tls.crt").read_text())
    clients = f"PLAINTEXT://127.0.0.1:{plain},SECURE://127.0.0.1:{secure}"
    ours = "listener.name.secure"
    login = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    settings = {
        "listeners": f"{clients},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": clients,
        "listener.security.protocol.map": (
            "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURE:SASL_SSL"
        ),
        "sasl.enabled.mechanisms": "SCRAM-SHA-512,OAUTHBEARER",
        f"{ours}.oauthbearer.sasl.jaas.config": (
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required "
            'unsecuredLoginStringClaim_sub="broker";'
        ),
        # Sessions then end with their token, unless the client authenticates again.
        f"{ours}.oauthbearer.connections.max.reauth.ms": "3600000",
        f"{ours}.scram-sha-512.sasl.jaas.config": login,
        f"{ours}.ssl.client.auth": "required",
        f"{ours}.ssl.keystore.type": "PEM",
        f"{ours}.ssl.keystore.location": str(keys),
        f"{ours}.ssl.truststore.type": "PEM",
        f"{ours}.ssl.truststore.location": str(CERTIFICATES / "ca.crt"),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    return LocalKafka(folder, settings=settings), secure


def allow(admin: AdminClient, user: str, rights: list[dict]) -> None:
    """Give rights as ``onceflow topology --resources -o json`` lists them."""
    rules = [
        AclBinding(
            ResourceType[right["resource"].upper().replace("-", "_")],
            right["name"],
            ResourcePatternType[right["pattern"].upper()],
            f"User:{user}",
            "*",
            AclOperation[operation],
            AclPermissionType.ALLOW,
        )
        for right in rights
        for operation in right["operations"]
    ]
    for each in admin.create_acls(rules).values():
        each.result()


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Addresses without and with security; ``shop`` may do all there, ``clerk`` what is given."""
    kafka, port = secured(tmp_path_factory.mktemp("kafka") / "secured")
    with ExitStack() as running:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("JDK_JAVA_OPTIONS", AUDITED)
            running.enter_context(kafka)
        admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
        how = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        users = admin.alter_user_scram_credentials(
            [UserScramCredentialUpsertion(who, how, PASSWORD.encode()) for who in ("shop", "clerk")]
        )
        for each in users.values():
            each.result()
        kinds = ("topic", "group", "transactional-id")
        every = {"name": "*", "pattern": "literal", "operations": ["ALL"]}
        allow(admin, "shop", [{"resource": kind, **every} for kind in kinds])
        for each in admin.create_topics([NewTopic(name, 1, 1) for name in ("in", "out")]).values():
            each.result()
        yield kafka.bootstrap, f"127.0.0.1:{port}", kafka.log_path()


@pytest.fixture
def program(place, unique, tmp_path):
    made = Program(tmp_path, SOURCE, bootstrap=place[0], app_id=unique("secured"))
    yield made
    made.stop_all()


CERTIFICATE = {
    "ONCEFLOW_KAFKA__SSL_CERTIFICATE_LOCATION": str(CERTIFICATES / "tls.crt"),
    "ONCEFLOW_KAFKA__SSL_KEY_LOCATION": str(CERTIFICATES / "tls.key"),
}
SECURITY = {
    "ONCEFLOW_HTTP": "127.0.0.1:0",
    "ONCEFLOW_HTTP_TOKEN": TOKEN,
    "ONCEFLOW_KAFKA__SECURITY_PROTOCOL": "SASL_SSL",
    "ONCEFLOW_KAFKA__SASL_MECHANISM": "SCRAM-SHA-512",
    "ONCEFLOW_KAFKA__SASL_USERNAME": "shop",
    "ONCEFLOW_KAFKA__SASL_PASSWORD": PASSWORD,
    "ONCEFLOW_KAFKA__SSL_CA_LOCATION": str(CERTIFICATES / "ca.crt"),
}


def start(
    program: Program,
    address: str,
    password: str,
    certificate: dict[str, str] = CERTIFICATE,
    **environ: str,
):
    """Start a worker at another address than that of the test's own clients."""
    plain, program.bootstrap = program.bootstrap, address
    try:
        secrets = {"ONCEFLOW_KAFKA__SASL_PASSWORD": password, **certificate}
        return program.start("w0", **{**SECURITY, **secrets, **environ})
    finally:
        program.bootstrap = plain


def test_a_worker_works_with_certificates_and_a_password_from_the_environment(place, program):
    program.send("in", [(b"a", str(number).encode(), 0, None) for number in range(1, 11)])
    worker = start(program, place[1], PASSWORD)
    rows = program.wait_values("out", 10)
    assert [int(value) for _, _, value in rows] == [n * (n + 1) // 2 for n in range(1, 11)]
    document = settled_document(worker)
    assert (document["state"], document["is_ready"]) == ("running", True)
    [row] = document["partitions"]["rows"]
    assert (row["topic"], row["committed_offset"], row["offset_lag"]) == ("in", 10, 0)
    assert row["event_time_unix_s"] is not None
    assert document["epochs"][0]["outcome"] == "committed"
    [crew] = document["crew"]["workers"]["rows"]
    assert (crew["is_own"], crew["partitions"]) == (True, 1)
    assert document["crew"]["without_worker"]["count"] == 0
    assert {node["name"] for node in document["topology"]["nodes"]} >= {"in", "out", "totals"}
    assert worker.stop() == 0
    assert PASSWORD not in worker.log()
    assert TOKEN not in worker.log()


@pytest.mark.long
def test_a_topic_joins_its_pattern_when_it_may_be_read(place, unique, tmp_path):
    admin, app_id = AdminClient({"bootstrap.servers": place[0]}), unique("tenants")
    german, french = topics = [f"of-{app_id}.{each}" for each in ("de", "fr")]
    for each in admin.create_topics([NewTopic(name, 1, 1) for name in topics]).values():
        each.result()

    def grant(kind, name, operation):
        right = {"resource": kind, "name": name, "pattern": "prefixed", "operations": [operation]}
        allow(admin, "clerk", [right])

    for kind in ("topic", "group", "transactional-id"):
        grant(kind, app_id, "ALL")
    grant("topic", f"of-{app_id}", "DESCRIBE_CONFIGS")
    grant("topic", f"of-{app_id}", "DESCRIBE")
    grant("topic", german, "READ")
    source = SOURCE.replace('os.environ.get("IN", "in")', f'pattern="of-{app_id}"')
    program = Program(tmp_path, source, bootstrap=place[0], app_id=app_id)
    for topic, value in ((german, b"1"), (french, b"10")):
        program.send(topic, [(b"a", value, 0, None)])
    environ = {"OUT": f"{app_id}-sums", "ONCEFLOW_KAFKA__SASL_USERNAME": "clerk"}
    try:
        worker = start(program, place[1], PASSWORD, **environ)
        worker.wait_log("pattern_topic_rejected.*Read ACL")
        assert worker.wait() == 2, worker.tail()
        grant("topic", french, "READ")
        worker = start(program, place[1], PASSWORD, **environ)
        assert program.wait_values(environ["OUT"], 2)[-1][-1] == b"11"
        rules = AclBindingFilter(
            ResourceType.TOPIC,
            french,
            ResourcePatternType.PREFIXED,
            None,
            None,
            AclOperation.ANY,
            AclPermissionType.ANY,
        )
        admin.delete_acls([rules])[rules].result()
        for topic in (french, german):
            program.send(topic, [(b"a", b"100", 0, None)])
        assert program.wait_values(environ["OUT"], 3)[-1][-1] == b"111"
        assert worker.stop() == 0, worker.tail()
    finally:
        program.stop_all()


@pytest.mark.long
def test_a_late_record_waits_for_the_rights_on_its_topic(place, unique, tmp_path):
    admin, app_id = AdminClient({"bootstrap.servers": place[0]}), unique("late")

    def grant(kind, name):
        right = {"resource": kind, "name": name, "pattern": "prefixed", "operations": ["ALL"]}
        allow(admin, "clerk", [right])

    for kind in ("group", "transactional-id"):
        grant(kind, app_id)
    for name in ("in", "sums", "totals", "dead-letter", "onceflow", "__assignor"):
        grant("topic", f"{app_id}-{name}")
    source = SOURCE.replace("default=int)", "default=int).tumbling(60, grace=0)")
    source = source.replace("value=totals[key]", "value=value")
    program = Program(tmp_path, source, bootstrap=place[0], app_id=app_id)
    orders, sums, now_ms = f"{app_id}-in", f"{app_id}-sums", int(time.time() * 1000)
    admin.create_topics([NewTopic(orders, 1, 1)])[orders].result()
    program.send(orders, [(b"a", b"1", 0, now_ms)])
    environ = {"IN": orders, "OUT": sums, "ONCEFLOW_KAFKA__SASL_USERNAME": "clerk"}
    try:
        worker = start(program, place[1], PASSWORD, **environ)
        program.wait_values(sums, 1)
        program.send(orders, [(b"a", b"2", 0, now_ms - 3_600_000)])
        worker.wait_log(f"A record is late.*kafka-topics.sh .* --create --topic {app_id}-late")
        grant("topic", f"{app_id}-late")
        assert [value for *_, value in program.wait_values(f"{app_id}-late", 1)] == [b"2"]
        assert [value for *_, value in program.wait_values(sums, 2)] == [b"1", b"2"]
        assert worker.stop() == 0, worker.tail()
    finally:
        program.stop_all()


def settled_document(worker) -> dict:
    """Return what the worker shows once its statistics tell that nothing waits."""
    listening = re.search(r'"url":"(http://[^"]+)"', worker.log())
    assert listening is not None
    address = f"{listening[1]}status.json"
    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        urllib.request.urlopen(address, timeout=60)
    refused.value.close()
    request = urllib.request.Request(address, headers={"Authorization": f"Bearer {TOKEN}"})
    while True:
        with urllib.request.urlopen(request, timeout=60) as answer:
            document = json.load(answer)
        rows, crew = document["partitions"]["rows"], document["crew"]
        if (
            crew
            and crew["state"] == "stable"
            and rows
            and rows[0]["offset_lag"] == 0
            and rows[0]["committed_offset"] == 10
        ):
            return document
        time.sleep(0.2)


def test_a_wrong_password_stops_the_worker_and_is_not_logged(place, program):
    worker = start(program, place[1], "a wrong one")
    assert worker.wait() == 2
    assert "uthenticat" in worker.log()
    assert "a wrong one" not in worker.log()


WITH_TOKENS = """
    import base64, json, os, pathlib, time
    import onceflow

    def fetch_token(_config):
        if pathlib.Path(__file__).with_name("outage").exists():
            raise ConnectionError("POST /token?client_secret=hunter2 got no answer")
        expiry = time.time() + 8
        parts = {"alg": "none"}, {"sub": "shop", "iat": time.time() - 1, "exp": expiry}
        coded = (base64.urlsafe_b64encode(json.dumps(each).encode()).decode() for each in parts)
        return ".".join(each.rstrip("=") for each in coded) + ".", expiry

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        kafka={"sasl.mechanism": "OAUTHBEARER", "oauth_cb": fetch_token},
    )
    inputs = app.topic(os.environ["IN"], key_type=str, value_type=int)
    sums = app.topic(os.environ["OUT"], key_type=str, value_type=int)
    totals = app.Table("totals", default=int)

    @app.agent(inputs)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""


def new_topics(place, *names: str) -> AdminClient:
    admin = AdminClient({"bootstrap.servers": place[0]})
    for made in admin.create_topics([NewTopic(name, 1, 1) for name in names]).values():
        made.result()
    return admin


def warnings_of(worker) -> list[dict]:
    listening = re.search(r'"url":"(http://[^"]+)"', worker.log())
    assert listening is not None
    try:
        answer = urllib.request.urlopen(f"{listening[1]}health/ready", timeout=60)
    except urllib.error.HTTPError as not_ready:
        answer = not_ready
    with answer:
        return json.load(answer)["warnings"]


def test_a_worker_with_oauth_outlives_a_token_outage_and_rejected_logins(
    place, program, unique, tmp_path
):
    source, sums = unique("orders"), unique("sums")
    new_topics(place, source, sums)
    (tmp_path / "program.py").write_text(dedent(WITH_TOKENS))
    program.send(source, [(b"a", b"1", 0, None)])
    worker = start(program, place[1], "unused", IN=source, OUT=sums)
    program.wait_values(sums, 1)
    (tmp_path / "outage").touch()
    worker.wait_log('"token_refresh_failed".*ConnectionError')
    [warning] = warnings_of(worker)
    assert "ConnectionError" in warning["why"]
    worker.wait_log('"authentication_failed"')  # The last token has expired.
    program.send(source, [(b"a", b"2", 0, None), (b"a", b"3", 0, None)])
    (tmp_path / "outage").unlink()
    assert [int(value) for _, _, value in program.wait_values(sums, 3)] == [1, 3, 6]
    assert worker.stop() == 0
    assert "hunter2" not in worker.log()


@pytest.mark.long
@pytest.mark.parametrize("operation", [AclOperation.READ, AclOperation.WRITE])
def test_a_running_worker_survives_a_short_denial_but_not_a_permanent_one(
    place, program, unique, operation
):
    source, sums = unique("orders"), unique("sums")
    admin = new_topics(place, source, sums)
    program.send(source, [(b"a", b"1", 0, None)])
    worker = start(program, place[1], PASSWORD, IN=source, OUT=sums)
    program.wait_values(sums, 1)
    topic = source if operation is AclOperation.READ else sums
    denial = (ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, "User:shop", "*")
    denial += (operation, AclPermissionType.DENY)

    def deny_until(condition):
        [created] = admin.create_acls([AclBinding(*denial)]).values()
        created.result()
        sent = 0
        while not condition():
            program.send(source, [(b"a", b"1", 0, None)])
            sent += 1
            time.sleep(0.5)
        [deleted] = admin.delete_acls([AclBindingFilter(*denial)]).values()
        deleted.result()
        return sent

    total = 1 + deny_until(lambda: "AUTHORIZATION_FAILED" in worker.log())
    rows = program.wait_values(sums, total)
    assert [int(value) for _, _, value in rows] == [*range(1, total + 1)]
    deny_until(lambda: not worker.running)
    assert worker.wait() == 2


@pytest.mark.long
def test_a_missing_write_acl_stops_the_worker_and_names_the_topic(place, program, unique):
    source, topic = unique("allowed"), unique("forbidden")
    admin = new_topics(place, source, topic)
    how = ("User:shop", "*", AclOperation.WRITE, AclPermissionType.DENY)
    rule = AclBinding(ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, *how)
    admin.create_acls([rule])[rule].result()
    program.send(source, [(b"a", b"1", 0, None)])
    worker = start(program, place[1], PASSWORD, IN=source, OUT=topic)
    assert worker.wait() == 2
    assert f"WRITE ACL is missing for: {topic}" in worker.log()


def test_a_missing_certificate_ends_the_worker_and_names_the_setting(place, program):
    worker = start(program, place[1], PASSWORD, certificate={})
    assert worker.wait() == 2
    assert "kafka.ssl.certificate.location" in worker.log()


BUSY = """
    import os
    from pathlib import Path

    import onceflow
    from onceflow.sinks import SQLite

    app = onceflow.App(
        APP, broker=f"onceflow://{os.environ['SECURED']}", topic_partitions=1,
        topic_replication_factor=1, consumer_auto_offset_reset="earliest", datadir=DATADIR,
    )
    inputs = app.topic(f"from-others-{APP}", key_type=str, value_type=int)
    sums = app.topic(f"for-others-{APP}", key_type=str, value_type=int)
    totals = app.Table("totals", default=int)
    rows = SQLite(
        Path(__file__).with_name("rows.db"), table="rows", name="rows",
        create_table={"customer": "text"},
    )

    @app.agent(inputs, sink=[rows], on_error="dead_letter")
    async def add(stream):
        async for key, value in stream.items():
            if value < 0:
                raise ValueError("less than nothing")
            totals[key] += value
            await sums.send(key=key, value=totals[key])
            yield {"customer": key}

    @app.agent(inputs)
    async def regroup(stream):
        async for value in stream.group_by(lambda value: str(value), name="value"):
            pass

    @app.timer(0.2)
    async def ask():
        if "ASKS" in os.environ and "a" in totals:
            print("strong read:", (await totals.lookup("a", read="strong")).value, flush=True)
"""


def rights_used(audit: Path, app_id: str) -> set[tuple[str, str, str]]:
    """What the broker allowed to ``clerk`` in an application: kind, name and operation."""
    line = rf"User:clerk is Allowed operation = (\w+) .* = (\w+):LITERAL:(\S*{app_id}\S*) for"
    return {(kind, name, what) for what, kind, name in re.findall(line, audit.read_text())}


@pytest.fixture
def busy(place, unique, tmp_path, monkeypatch):
    """An application on the secured address, whose topics are made by an administrator."""
    environ = {"ONCEFLOW_KAFKA__SASL_USERNAME": "clerk", "SECURED": place[1]}
    for name, value in {**SECURITY, **CERTIFICATE, **environ}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    made = OperatedApp(tmp_path, SimpleNamespace(bootstrap=place[0]), unique("busy"), BUSY)
    yield made
    made.forget()


def live(busy: OperatedApp, name: str, sums: int, end: Callable[[Worker], object]) -> None:
    """Let a worker work until so many sums were sent in all, and end it."""
    records = [(b"a", b"1", 0, None), (b"a", b"-1", 0, None), (b"a", b"2", 0, None)]
    busy.send(f"from-others-{busy.app_id}", records)
    # Only the end of its session tells that a killed worker is gone.
    bounds = {**LONG_TIMEOUTS, "ONCEFLOW_SESSION_TIMEOUT_MS": "6000", "ONCEFLOW_RETRIES_MAX": "0"}
    place = busy.datadir.parent
    worker = Worker(name, place, bounds, program=busy.module, place=place)

    def has_sent():
        assert worker.running, worker.tail()
        if len(read_committed_records(busy.bootstrap, f"for-others-{busy.app_id}")) < sums:
            return False
        with closing(sqlite3.connect(place / "rows.db")) as file:
            [[written]] = file.execute("SELECT count(*) FROM rows")
        return written >= sums

    try:
        until(has_sent, worker.tail)
        end(worker)
    finally:
        worker.kill()


def test_a_strong_read_needs_no_acl_for_the_internal_topics_of_kafka(busy, monkeypatch):
    monkeypatch.setenv("ASKS", "yes")
    needed = busy.build_document("topology", "APP", "--resources", "--rules", "literal")
    allow(busy.admin, "clerk", needed["rights"])
    for topic in needed["topics"]:
        busy.topic(topic["name"], topic["partitions"], **topic["config"])
    live(busy, "one", 2, lambda worker: worker.wait_log("strong read: 3"))


@pytest.mark.parametrize("rules", ["literal", pytest.param("prefixed", marks=pytest.mark.long)])
def test_the_printed_acls_suffice_for_every_start_and_every_command(
    place, busy, rules, monkeypatch
):
    monkeypatch.setenv("ONCEFLOW_STATE_HISTORY", "1h")
    needed = busy.build_document("topology", "APP", "--resources", "--rules", rules)
    allow(busy.admin, "clerk", needed["rights"])
    for topic in needed["topics"]:
        topic["config"].pop("min.compaction.lag.ms", None)  # A worker has to raise it.
        busy.topic(topic["name"], topic["partitions"], **topic["config"])

    monkeypatch.setenv("ONCEFLOW_STATE_HISTORY", "off")
    live(busy, "one", 2, Worker.kill)
    # It restores the table, takes over what the other one held, and keeps the past from now on.
    monkeypatch.setenv("ONCEFLOW_STATE_HISTORY", "1h")
    live(busy, "two", 4, Worker.stop)
    found = read_committed_records(busy.bootstrap, f"for-others-{busy.app_id}")
    assert [int(each.value) for each in found] == [1, 3, 4, 6]

    for words in (
        ("state", "get", "APP", "totals", "a"),
        ("state", "scan", "APP", "totals"),
        ("dlq", "show", "APP", "0:0"),
        ("dlq", "replay", "APP", "0:0", "--execute", "--accept", "superseded"),
        ("dlq", "list", "APP"),
        ("lag", "APP"),
        ("lag", "--app", busy.app_id, "--broker", place[1]),
        ("check", "APP"),
        ("txn", "list", "--app", "APP"),
        ("handback", "APP"),
        ("reset", "APP", "--sent-back-skipped", "--execute", "--accept", "repeated_rows"),
    ):
        code, out, err = busy.run(*words)
        assert code == 0, (words, out, err)

    if rules == "literal":
        printed = {
            (right["resource"], right["name"], operation)
            for right in needed["rights"]
            for operation in right["operations"]
            # Twice a minute what was read is deleted, but for what notes of the past lead to.
            if right["pattern"] == "literal"
            and operation != "DELETE"
            and not right["name"].endswith("-moments")
        }
        used = {(kind.lower(), *rest) for kind, *rest in rights_used(place[2], busy.app_id)}
        assert printed - used == set(), "nobody needs these"


@pytest.mark.long
def test_a_kafka_sink_needs_only_its_documented_rights(place, unique):
    admin, topic = AdminClient({"bootstrap.servers": place[0]}), unique("far")
    admin.create_topics([NewTopic(topic, 1, 1)])[topic].result()
    progress, scope = f"onceflow-progress-{topic}", Scope("0" * 16)
    options = {
        name.removeprefix("ONCEFLOW_KAFKA__").lower().replace("_", "."): value
        for name, value in (SECURITY | CERTIFICATE).items()
        if "KAFKA" in name
    } | {"sasl.username": "clerk"}
    rights = [
        ("topic", topic, "literal", ["WRITE", "DESCRIBE_CONFIGS"]),
        ("topic", progress, "literal", ["READ", "WRITE", "DESCRIBE_CONFIGS", "CREATE"]),
        ("transactional-id", f"{progress}-", "prefixed", ["WRITE"]),
        ("group", progress, "literal", ["DESCRIBE"]),
    ]
    names = "resource", "name", "pattern", "operations"
    allow(admin, "clerk", [dict(zip(names, each, strict=True)) for each in rights])
    wrong = Kafka(place[1], topic=topic, client_config=options | {"sasl.password": "hunter22"})
    with pytest.raises(ConfigError, match="credentials") as caught:
        wrong.open(scope)
    assert "hunter22" not in str(caught.value)
    old, new = (Kafka(place[1], topic=topic, client_config=options) for _ in range(2))
    with closing(old), closing(new):
        for sink in (old, new):
            sink.open(scope)
            sink.take_over_partitions({0})
            sink.write([OutboxRun(0, "id", None, 1, [0], sink.encode(1).payload)])
        new.commit()
    assert [each.value for each in read_committed_records(place[0], topic)] == [b"1"]
