"""The settings: precedence, sources, validation and masking, on inputs alone."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from onceflow.decisions.commit.crash_points import CrashAt, CrashPoint
from onceflow.errors import ConfigError
from onceflow.settings import (
    MASK,
    Explained,
    GroupProtocol,
    HttpAddress,
    HttpExposure,
    LogFormat,
    OnError,
    OnRetriesExhausted,
    Settings,
    ShadowCalls,
    Source,
    host_port,
    settings_file,
    url_arguments,
)

if TYPE_CHECKING:
    from pathlib import Path


def load(
    arguments: dict[str, object] | None = None,
    environ: dict[str, str] | None = None,
    file: Path | None = None,
) -> Settings:
    return Settings.load(arguments or {}, environ or {}, file)


@pytest.fixture
def toml(tmp_path: Path) -> Path:
    path = tmp_path / "onceflow.toml"
    path.write_text(
        'commit_interval_ms = 300\nretries_max = 7\non_error = "stop"\n'
        '[kafka]\nsecurity.protocol = "SSL"\n"linger.ms" = 3\n'
    )
    return path


def test_defaults_are_those_of_the_design():
    settings = load()
    expected = {
        "commit_interval_ms": 100,
        "commit_interval_max_ms": 2_000,
        "commit_early_ms": 20,
        "gather_ms": 100,
        "commit_records": 100_000,
        "commit_bytes": 64 * 1024 * 1024,
        "on_error": OnError.RETRY,
        "on_retries_exhausted": OnRetriesExhausted.DEAD_LETTER,
        "retries_max": 3,
        "retry_backoff_ms": 100,
        "record_timeout_s": 15,
        "revoke_timeout_s": 5,
        "drain_timeout_s": 10,
        "session_timeout_ms": 10_000,
        "worker_id": None,
        "on_stop": None,
        "upgrade_from": None,
        "rebuild": (),
        "after": None,
        "renamed": None,
        "shadow_calls": ShadowCalls.REFUSE,
        "compatibility": "auto",
        "idempotency_keys": "auto",
        "standby_replicas": 0,
        "failure_domain": None,
        "accept_added_partitions": None,
        "warm_up_timeout_s": 600,
        "state_cleanup_delay_s": 600,
        "order": "auto",
        "strict": False,
        "ignore_diagnostics": (),
        "group_protocol": GroupProtocol.CLASSIC,
        "http": "127.0.0.1:9464",
        "http_tls_cert": None,
        "http_tls_key": None,
        "http_token": None,
        "http_token_file": None,
        "http_exposure": HttpExposure.REFUSE,
        "http_state_token_file": None,
        "http_tls_ca": None,
        "http_advertised": None,
        "idle_after_ms": 5_000,
        "clock_ahead_ms": 3_600_000,
        "memory_budget_bytes": 1024 * 1024 * 1024,
        "state_memory_bytes": 256 * 1024 * 1024,
        "in_flight_records": 200_000,
        "in_flight_bytes": 128 * 1024 * 1024,
        "run_records": 2_000,
        "state_history": "off",
        "verify_state_history": "on",
        "outbox_retention": "24h",
        "topic_ids": "required",
        "coordinator": None,
        "coordinator_cluster": "onceflow",
        "coordinator_tls": None,
        "coordinator_token_file": None,
        "schema_registry": None,
        "schema_registry_token": None,
        "schema_registry_tls": None,
        "schema_subjects": "topic",
        "schema_registration": "refuse",
        "log_format": LogFormat.AUTO,
        "processes": 1,
        "crash_point": None,
        "kafka": {},
    }
    assert settings.model_dump() == expected
    assert {settings.source(name) for name in expected} == {Source.DEFAULT}


def test_precedence_is_arguments_environment_file_default(toml: Path):
    settings = load(
        {"commit_interval_ms": 20},
        {"ONCEFLOW_COMMIT_INTERVAL_MS": "200", "ONCEFLOW_RETRIES_MAX": "5"},
        toml,
    )
    assert (settings.commit_interval_ms, settings.source("commit_interval_ms")) == (
        20,
        Source.ARGUMENT,
    )
    assert (settings.retries_max, settings.source("retries_max")) == (5, Source.ENVIRONMENT)
    assert (settings.on_error, settings.source("on_error")) == (OnError.STOP, Source.FILE)
    assert settings.source("run_records") is Source.DEFAULT


def test_kafka_options_merge_one_by_one(toml: Path):
    settings = load(
        {"kafka": {"linger.ms": 5}},
        {
            "ONCEFLOW_KAFKA__SECURITY_PROTOCOL": "SASL_SSL",
            "ONCEFLOW_KAFKA__SASL_USERNAME": "me",
        },
        toml,
    )
    assert settings.kafka == {
        "security.protocol": "SASL_SSL",
        "linger.ms": 5,
        "sasl.username": "me",
    }
    assert settings.source("kafka.linger.ms") is Source.ARGUMENT
    assert settings.source("kafka.security.protocol") is Source.ENVIRONMENT


def test_url_query_counts_as_arguments():
    url = "onceflow://host:9092?commit_interval_ms=50&kafka.security.protocol=SSL&on_error=skip"
    settings = load(url_arguments(url), {"ONCEFLOW_COMMIT_INTERVAL_MS": "70"})
    assert settings.commit_interval_ms == 50
    assert settings.source("commit_interval_ms") is Source.ARGUMENT
    assert settings.on_error is OnError.SKIP
    assert settings.kafka == {"security.protocol": "SSL"}
    assert url_arguments("onceflow://host:9092") == {}


def test_url_setting_given_twice_is_rejected():
    with pytest.raises(ConfigError, match="retries_max twice"):
        url_arguments("onceflow://h?retries_max=1&retries_max=2")


def test_transaction_timeout_is_twice_the_processing_timeout():
    assert load().transaction_timeout_ms == 30_000
    assert load({"record_timeout_s": 0.5}).transaction_timeout_ms == 1_000


def test_sizes_accept_readable_units():
    assert load({}, {"ONCEFLOW_STATE_MEMORY_BYTES": "512MiB"}).state_memory_bytes == 512 * 1024**2


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("commit_interval_ms", 0),
        ("commit_interval_ms", "soon"),
        ("commit_records", 0),
        ("commit_bytes", 5),
        ("on_error", "ignore"),
        ("on_retries_exhausted", "retry"),
        ("retries_max", -1),
        ("retry_backoff_ms", -1),
        ("record_timeout_s", 451),
        ("record_timeout_s", 0),
        ("revoke_timeout_s", 0),
        ("session_timeout_ms", 100),
        ("worker_id", "has space"),
        ("worker_id", ""),
        ("on_stop", "wait"),
        ("group_protocol", "share"),
        ("http", "9464"),
        ("http", ":9464"),
        ("http", "host:99999"),
        ("state_memory_bytes", "1KiB"),
        ("in_flight_records", 0),
        ("in_flight_bytes", 0),
        ("run_records", 0),
        ("log_format", "xml"),
        ("processes", 0),
        ("crash_point", ":2"),
        ("crash_point", "before_lunch"),
        ("crash_point", "before_flush:0"),
        ("kafka", "security.protocol"),
    ],
)
def test_wrong_value_is_rejected_by_name(name: str, value: object):
    with pytest.raises(ConfigError, match=name) as caught:
        load({name: value})
    assert caught.value.exit_code == 2


def test_all_wrong_values_are_named_at_once_with_their_source():
    with pytest.raises(ConfigError) as caught:
        load({"retries_max": -1}, {"ONCEFLOW_RUN_RECORDS": "none"})
    message = str(caught.value)
    assert "retries_max = -1 (argument)" in message
    assert "run_records = 'none' (environment)" in message
    assert "nothing was started" in message


def test_interval_beyond_the_processing_timeout_is_rejected():
    with pytest.raises(ConfigError, match="must not exceed record_timeout_s"):
        load({"commit_interval_ms": 2_000, "record_timeout_s": 1})


def test_run_larger_than_the_in_flight_limit_is_rejected():
    with pytest.raises(ConfigError, match="run_records must not exceed in_flight_records"):
        load({"run_records": 11, "in_flight_records": 10})


def test_unknown_setting_is_rejected_with_the_nearest_name(tmp_path: Path):
    with pytest.raises(ConfigError, match="Did you mean commit_interval_ms"):
        load({"commit_intervall_ms": 1})
    file = tmp_path / "x.toml"
    file.write_text("zzz = 1")
    with pytest.raises(ConfigError, match="no setting zzz"):
        load(file=file)


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("RETRIES_MAXX", "Did you mean ONCEFLOW_RETRIES_MAX?"),
        ("BROKERS", "Did you mean ONCEFLOW_BROKER?"),
        ("KAFKA_SASL_PASSWORD", "Did you mean ONCEFLOW_KAFKA__SASL_PASSWORD?"),
        ("KAFKA", "'onceflow docs upgrading'"),
        ("KEEP_PAST", "'onceflow docs upgrading'"),
        ("HTTP_PORT", "Did you mean ONCEFLOW_HTTP"),
        ("ZZZ", "needs another prefix"),
    ],
)
def test_an_unknown_variable_is_rejected_without_showing_its_value(name, advice):
    with pytest.raises(ConfigError, match=rf"no setting ONCEFLOW_{name} \(environment") as caught:
        load({}, {f"ONCEFLOW_{name}": "9000"})
    assert advice in str(caught.value)
    assert "9000" not in str(caught.value)


@pytest.mark.parametrize("service", ["ONCEFLOW", "ONCEFLOW_HTTP", "ONCEFLOW_KAFKA_0"])
def test_the_variables_of_a_kubernetes_service_are_left_alone(service):
    links = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "9464",
        "SERVICE_PORT_HTTP_METRICS": "9464",
        "PORT": "tcp://10.0.0.1:9464",
        "PORT_9464_TCP": "tcp://10.0.0.1:9464",
        "PORT_9464_TCP_ADDR": "10.0.0.1",
        "PORT_9464_TCP_PORT": "9464",
        "PORT_9464_TCP_PROTO": "tcp",
        "PORT_53_UDP": "udp://10.0.0.1:53",
    }
    environ = {f"{service}_{name}": value for name, value in links.items()}
    assert load({}, environ).model_dump() == load().model_dump()


def test_variables_that_are_not_settings_are_left_alone():
    others = {"ONCEFLOW_BROKER": "localhost:9092", "ONCEFLOW_FILE": "a.toml", "RETRIES_MAX": "9"}
    assert load({}, others).model_dump() == load().model_dump()


@pytest.mark.parametrize("release", ["auto", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.10.0", "1.0.0"])
def test_compatibility_changes_no_other_setting(release):
    assert load({"compatibility": release}).model_dump() == {
        **load().model_dump(),
        "compatibility": release,
    }


@pytest.mark.parametrize("release", ["0.1.0", "0.1.3", "0.2.0", "0.3.0"])
def test_compatibility_rejects_a_release_whose_rules_are_gone(release):
    with pytest.raises(ConfigError, match="'onceflow docs upgrading', and then remove the setting"):
        load({}, {"ONCEFLOW_COMPATIBILITY": release})


@pytest.mark.parametrize("value", ["0.6", "latest", ""])
def test_compatibility_rejects_what_is_no_release(value):
    with pytest.raises(ConfigError, match="no effect, so remove it"):
        load({"compatibility": value})


def test_secrets_are_masked_everywhere():
    settings = load(
        {"kafka": {"sasl.password": "hunter2", "ssl.key.pem": "hunter2", "sasl.username": "me"}}
    )
    passphrase = "sasl.oauthbearer.assertion.private.key.passphrase"
    assert load({"kafka": {passphrase: "hunter2"}}).explain()[-1].value == MASK
    shown = {row.name: row.value for row in settings.explain()}
    assert shown["kafka.sasl.password"] == shown["kafka.ssl.key.pem"] == MASK
    assert shown["kafka.sasl.username"] == "me"
    assert "hunter2" not in repr(settings)
    with pytest.raises(ConfigError) as caught:
        load({"kafka": {"sasl.password": "hunter2"}, "retries_max": -1})
    assert "hunter2" not in str(caught.value)


def test_the_login_of_the_schema_registry_is_masked():
    given = {
        "schema_registry": "https://me:hunter2@registry:8081",
        "schema_registry_token": "hunter2",
        "schema_registry_tls": "/tls",
        "schema_subjects": "record",
    }
    shown = {row.name: row.value for row in load(given).explain()}
    assert shown["schema_registry"] == f"https://{MASK}@registry:8081"
    assert shown["schema_registry_token"] == MASK
    assert shown["schema_registry_tls"] == "/tls"
    assert "hunter2" not in repr(load(given))
    several = {"schema_registry": "https://me:hunter2/@hunter2#@a:1,https://me:hunter2@b:1"}
    shown = {row.name: row.value for row in load(several).explain()}
    assert shown["schema_registry"] == f"https://{MASK}@a:1,https://{MASK}@b:1"
    with pytest.raises(ConfigError, match="registry:8081") as caught:
        load({"schema_registry": "tcp://me:hunter2@registry:8081"})
    assert "hunter2" not in str(caught.value)
    with pytest.raises(ConfigError, match="schema_registry") as caught:
        load({"schema_registry": "me:hunter2@registry:8081"})
    assert "hunter2" not in str(caught.value)


def test_explain_names_every_setting_with_source_and_meaning():
    rows = load({"kafka": {"oauth_cb": print}}, {"ONCEFLOW_HTTP": "off"}).explain()
    by_name = {row.name: row for row in rows}
    assert set(by_name) >= set(Settings.model_fields) - {"kafka"}
    assert all(row.doc for row in rows)
    assert by_name["http"][:3] == ("http", "off", Source.ENVIRONMENT)
    assert by_name["transaction_timeout_ms"].source is Source.DERIVED
    assert by_name["kafka.oauth_cb"].value == "<builtin_function_or_method>"
    assert by_name["commit_bytes"].value == "67108864 (64.0MiB)"
    assert by_name["worker_id"] == Explained(
        "worker_id", "", Source.DEFAULT, by_name["worker_id"].doc
    )


def test_settings_are_printed_even_if_no_sources_are_installed(monkeypatch):
    monkeypatch.setattr("linecache.getlines", lambda *_: [])
    rows = {row.name: row for row in load({"http": "off"}).explain()}
    assert rows["http"][1:] == ("off", Source.ARGUMENT, "")


def test_http_address_distinguishes_explicit_from_default():
    assert load().http_address == HttpAddress("127.0.0.1", 9464)
    assert not load().is_explicit("http")
    settings = load({}, {"ONCEFLOW_HTTP": "[::1]:0"})
    assert settings.http_address == HttpAddress("::1", 0)
    assert settings.is_explicit("http")
    assert load({"http": "off"}).http_address is None


def test_coordinator_is_a_list_of_addresses_which_are_checked():
    given = {"coordinator": "10.0.0.1:7401, [::1]:7402", "coordinator_cluster": "blue"}
    settings = load(given | {"coordinator_tls": "tls", "coordinator_token_file": "token"})
    assert settings.coordinator == "10.0.0.1:7401, [::1]:7402"
    assert (settings.coordinator_cluster, settings.coordinator_tls) == ("blue", "tls")
    assert settings.coordinator_token_file == "token"
    assert load().coordinator is None
    for wrong in ("", "host", "host:1,", "host:99999"):
        with pytest.raises(ConfigError, match="coordinator"):
            load({"coordinator": wrong})


def test_crash_point_counts_hits_from_one():
    assert load().crash_at is None
    assert load({"crash_point": "before_flush"}).crash_at == CrashAt(CrashPoint.BEFORE_FLUSH, 1)
    assert load({"crash_point": "before_flush:3"}).crash_at == CrashAt(CrashPoint.BEFORE_FLUSH, 3)


def test_settings_are_immutable():
    with pytest.raises(ValueError, match="frozen"):
        load().processes = 2  # pyright: ignore[reportAttributeAccessIssue]


def test_unreadable_file_is_a_configuration_error(tmp_path: Path):
    file = tmp_path / "onceflow.toml"
    with pytest.raises(ConfigError, match="cannot be read"):
        load(file=file)
    file.write_text("= nonsense")
    with pytest.raises(ConfigError, match="cannot be read"):
        load(file=file)


def test_file_is_found_by_variable_then_by_name(tmp_path: Path):
    assert settings_file({}, tmp_path) is None
    (tmp_path / "onceflow.toml").touch()
    (tmp_path / "other.toml").touch()
    assert settings_file({}, tmp_path) == tmp_path / "onceflow.toml"
    assert settings_file({"ONCEFLOW_FILE": "other.toml"}, tmp_path) == tmp_path / "other.toml"
    with pytest.raises(ConfigError, match=r"ONCEFLOW_FILE is set to missing\.toml"):
        settings_file({"ONCEFLOW_FILE": "missing.toml"}, tmp_path)


@pytest.mark.parametrize(
    ("option", "given", "read"),
    [
        ("message.max.bytes", "2MiB", "2097152"),
        ("queued.max.messages.kbytes", "64MiB", "65536"),
        ("queued.max.messages.kbytes", "64", "64"),
        ("batch.size", "1e6", "1000000"),
        ("socket.timeout.ms", "010", "10"),
        ("socket.timeout.ms", 60000.0, "60000"),
        ("socket.timeout.ms", 60000, 60000),
        ("linger.ms", "0.5", "0.5"),
        ("sasl.password", "010MiB", "010MiB"),
        ("socket.timeout.ms", None, None),
    ],
)
def test_numeric_librdkafka_options_keep_their_written_value(option, given, read):
    assert load({f"kafka.{option}": given}).kafka == {option: read}


@pytest.mark.parametrize(
    ("option", "given", "why"),
    [
        ("message.max.bytes", 4 * 1024**3, "at most 2147483647"),
        ("message.max.bytes", "4GiB", "at most 2147483647"),
        ("socket.timeout.ms", 2**32 + 1000, "at most 2147483647"),
        ("socket.timeout.ms", "30s", "a number"),
        ("socket.timeout.ms", "nan", "at most"),
        ("socket.timeout.ms", 0.5, "an integer"),
    ],
)
def test_numbers_that_librdkafka_would_misread_are_rejected(option, given, why):
    with pytest.raises(ConfigError, match=rf"{option} = .*{given}.*: must be {why}"):
        load({f"kafka.{option}": given})


def test_values_from_a_file_with_crlf_line_ends_are_read_correctly():
    token = "0123456789abcdef"
    environ = {"ONCEFLOW_HTTP_TOKEN": f"{token}\r", "ONCEFLOW_KAFKA__SASL_PASSWORD": "secret\r"}
    settings = load(environ=environ)
    assert (settings.http_token, settings.kafka) == (token, {"sasl.password": "secret"})


def test_an_ipv6_host_is_written_in_brackets():
    assert host_port("::1", 9092) == "[::1]:9092"
    assert host_port("kafka", 9092) == "kafka:9092"
