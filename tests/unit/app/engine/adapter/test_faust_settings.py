"""Each Faust setting of an application is honoured, rejected, or reported as having no effect."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import threading

import faust
import pytest
from aiokafka.abc import AbstractTokenProvider
from faust.auth import GSSAPICredentials, OAuthCredentials, SASLCredentials, SSLCredentials

import onceflow
from onceflow.engine.adapter import faust_settings as fs
from onceflow.engine.adapter.transport import load_settings
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.configuration import ClientConfig
from onceflow.testing import TopologyDriver


def app_with(**options):
    return faust.App("settings-test", broker="onceflow://localhost:1", **options)


def loaded(**options):
    app = app_with(**options)
    return load_settings(app, app.conf.broker)


def test_an_app_that_sets_nothing_gets_our_defaults():
    app = app_with()
    assert fs.translate_faust_settings(app) == {}
    assert fs.find_ignored_settings(app) == {}
    settings = load_settings(app, app.conf.broker)
    assert settings.commit_interval_ms == 100
    assert settings.session_timeout_ms == 10_000


def test_the_clients_are_called_onceflow_unless_the_app_names_them(monkeypatch):
    name = f"onceflow-{onceflow.__version__}"
    assert get_runtime(app_with()).clients.config.client_id == name
    assert get_runtime(app_with(broker_client_id="shop-7")).clients.config.client_id == "shop-7"
    monkeypatch.setenv("BROKER_CLIENT_ID", "shop-8")
    assert get_runtime(app_with()).clients.config.client_id == "shop-8"


def test_every_setting_of_the_installed_faust_has_exactly_one_treatment():
    tested_below = (
        "broker_producer",
        "producer_linger_ms",
        "producer_partitioner",
        "ssl_context",
        "url",
        "Monitor",
    )
    tables = *fs.TRANSLATIONS, *fs.USED_BY_FAUST, *fs.IGNORED_SETTINGS, *fs.CLASS_SETTINGS
    assert sorted([*tables, *tested_below]) == sorted(faust.Settings.SETTINGS)


@pytest.mark.parametrize("name", fs.IGNORED_SETTINGS)
def test_each_ignored_setting_is_reported(name):
    default = faust.Settings.SETTINGS[name].default
    app = app_with(**{name: 1 if default is None else default})
    assert fs.find_ignored_settings(app).keys() == {name}


@pytest.mark.parametrize(
    ("options", "reported"),
    [
        ({"processing_guarantee": "exactly_once"}, ""),
        ({"producer_linger_ms": 20}, ""),
        ({"stream_processing_timeout": 451}, "stream_processing_timeout"),
        ({"url": "kafka://localhost:2"}, "url"),
        ({"broker_producer": "onceflow://localhost:1"}, ""),
        ({"broker_producer": "onceflow://localhost:2"}, "broker_producer"),
        ({"Monitor": type("Custom", (faust.Monitor,), {})}, "Custom"),
        (
            {"consumer_metadata_max_age_ms": 1, "producer_metadata_max_age_ms": 2},
            "consumer_metadata_max_age_ms",
        ),
        (
            {
                "broker_credentials": GSSAPICredentials(kerberos_domain_name="d"),
                "ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
            },
            "ssl_context kerberos_domain_name",
        ),
    ],
)
def test_some_settings_are_reported_depending_on_their_values(options, reported):
    assert " ".join(fs.find_ignored_settings(app_with(**options))) == reported


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("name", fs.TRANSLATIONS)
def test_an_assignment_takes_effect_or_is_reported(name, is_late):
    app = app_with()
    if is_late:
        get_runtime(app)
    setattr(app.conf, name, {"broker_check_crcs": False}.get(name, 7))
    has_effect = not is_late and bool(fs.translate_faust_settings(app))
    assert has_effect != (name in fs.find_ignored_settings(app))


def test_settings_of_a_configuration_handler_are_reported():
    app = app_with()

    @app.on_configured.connect
    def configure(_app, conf, **_):
        conf.Stream, conf.producer_threaded = type("Custom", (faust.Stream,), {}), True
        conf.producer_partitioner = min

    assert {*fs.find_ignored_settings(app)} == {
        "Stream",
        "producer_threaded",
        "producer_partitioner",
    }


class WrappingSchema(faust.Schema):
    def loads_value(self, *args, **options):
        return [super().loads_value(*args, **options)]

    def dumps_value(self, app, value, **options):
        return super().dumps_value(app, {"sent": value}, **options)


async def test_a_custom_schema_class_sees_every_value(tmp_path):
    app = app_with(Schema=WrappingSchema)
    out = app.topic("out")

    @app.agent(app.topic("in"))
    async def copy(stream):
        async for value in stream:
            await out.send(value=value)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1)
        await driver.settle()
        assert [each.value for each in driver._log.records("out")] == [b'{"sent":[{"sent":1}]}']


class ClusterOfPort:
    """An admin client for brokers whose port selects the cluster."""

    def __init__(self, config):
        self.cluster = {"1": "east", "2": "east", "3": "west", "4": ""}.get(
            config.bootstrap_servers[-1]
        )

    async def fetch_cluster_id(self):
        if self.cluster is None:
            raise Unreachable("no response")
        return self.cluster

    async def describe_topics(self, _):
        return {}

    def close(self):
        pass


def clients_of(app):
    clients = get_runtime(app).clients
    clients.factories = clients.factories._replace(admin=ClusterOfPort)
    return clients


@pytest.mark.parametrize("name", ["broker_producer", "broker_consumer"])
async def test_nothing_is_sent_to_another_cluster_than_the_program_names(name):
    app = app_with(**{name: "onceflow://localhost:3"})
    clients_of(app)
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"cannot span two clusters.*onceflow\.sinks\.Kafka"):
            await app.topic("out").send(value=1)


@pytest.mark.parametrize(("port", "warnings"), [(2, 0), (4, 1), (5, 1)])
async def test_a_producer_address_that_may_be_right_is_accepted(caplog, port, warnings):
    clients = clients_of(app_with(broker_producer=f"onceflow://localhost:{port}"))
    for _ in range(2):
        await clients.check_single_cluster()
    assert caplog.text.count("producer_cluster_unknown") == warnings


async def test_an_overriding_broker_replaces_the_producers_too(monkeypatch):
    monkeypatch.setenv("ONCEFLOW_BROKER", "localhost:3")
    await clients_of(app_with(broker_producer="onceflow://localhost:2")).check_single_cluster()


def test_explicit_faust_settings_become_onceflow_settings():
    settings = loaded(
        broker_commit_interval=0.5,
        broker_commit_every=123,
        broker_session_timeout=30.0,
        broker_max_poll_records=500,
        stream_processing_timeout=40.0,
        consumer_group_instance_id="w1",
    )
    assert settings.commit_interval_ms == 500
    assert settings.commit_records == 123
    assert settings.session_timeout_ms == 30_000
    assert settings.run_records == 500
    assert settings.record_timeout_s == 40
    assert settings.worker_id == "w1"


def test_an_invalid_value_is_reported_under_the_name_that_the_app_uses():
    with pytest.raises(ConfigError, match=r"commit_interval_ms comes from .* setting broker_comm"):
        loaded(broker_commit_interval=86_400, broker_commit_every=1_000_000)


def test_an_explicit_value_counts_even_if_it_equals_fausts_default():
    assert loaded(broker_commit_interval=2.8).commit_interval_ms == 2800
    with pytest.warns(FutureWarning, match="broker_commit_interval"):
        assert loaded(commit_interval=2.8).commit_interval_ms == 2800


def test_the_environment_of_faust_counts(monkeypatch):
    monkeypatch.setenv("BROKER_COMMIT_INTERVAL", "1.5")
    assert loaded().commit_interval_ms == 1500


def test_a_configuration_source_counts():
    app = app_with()
    app.config_from_object({"broker_commit_interval": 0.25})
    assert load_settings(app, app.conf.broker).commit_interval_ms == 250


def test_a_value_changed_after_the_configuration_counts():
    app = app_with()
    app.conf.broker_commit_every = 77
    assert load_settings(app, app.conf.broker).commit_records == 77


def test_producer_settings_become_options_of_librdkafka():
    options = loaded(
        producer_linger=0.02,
        producer_compression_type="gzip",
        producer_max_request_size=2_000_000,
        producer_max_batch_size=32_768,
        broker_max_poll_interval=600.0,
        consumer_max_fetch_size=4_000_000,
        broker_check_crcs=False,
    ).kafka
    assert options == {
        "linger.ms": 20,
        "compression.type": "gzip",
        "message.max.bytes": 2_000_000,
        "batch.size": 32_768,
        "max.poll.interval.ms": 600_000,
        "max.partition.fetch.bytes": 4_000_000,
        "check.crcs": "false",
    }


def test_our_own_arguments_and_the_url_win_over_fausts():
    app = faust.App(
        "settings-test",
        broker="onceflow://localhost:1?commit_interval_ms=40",
        broker_commit_interval=9.0,
    )
    assert load_settings(app, app.conf.broker).commit_interval_ms == 40


def test_sasl_credentials_reach_librdkafka():
    options = loaded(
        broker_credentials=SASLCredentials(username="u", password="p", mechanism="SCRAM-SHA-512")
    ).kafka
    assert options == {
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "u",
        "sasl.password": "p",
    }


def test_kerberos_credentials_reach_librdkafka():
    options = loaded(broker_credentials=GSSAPICredentials(kerberos_service_name="k")).kafka
    assert options["sasl.kerberos.service.name"] == "k"
    assert options["sasl.mechanism"] == "GSSAPI"


def test_an_ssl_context_passes_on_its_trust_and_verification_settings():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    expected = {
        "security.protocol": "SSL",
        "enable.ssl.certificate.verification": "false",
        "ssl.endpoint.identification.algorithm": "none",
    }
    assert loaded(broker_credentials=SSLCredentials(context)).kafka == expected
    assert loaded(ssl_context=context).kafka == expected


def test_a_token_provider_is_called_off_the_event_loop():
    threads = []

    class Provider(AbstractTokenProvider):
        async def token(self):
            threads.append(threading.current_thread())
            await asyncio.sleep(0)
            return "secret"

        def extensions(self):
            return {"pool": "p"}

    options = loaded(broker_credentials=OAuthCredentials(oauth_cb=Provider())).kafka

    async def on_an_event_loop():
        return ClientConfig("broker:1", options).authentication.tokens.get_token()

    token = asyncio.run(on_an_event_loop())
    assert (token.value, token.extensions) == ("secret", {"pool": "p"})
    assert threads[0] is not threading.current_thread()


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"producer_partitioner": lambda key, every, available: 0}, "producer_partitioner"),
        ({"consumer_auto_offset_reset": "none"}, "consumer_auto_offset_reset"),
    ],
)
def test_settings_that_would_break_exactly_once_are_rejected(options, named):
    with pytest.raises(ConfigError, match=named):
        loaded(**options)


def test_engine_classes_cannot_be_replaced_silently():
    class Stream(faust.Stream): ...

    with pytest.raises(ConfigError, match="Stream"):
        _ = app_with(Stream=Stream).conf.id


def test_settings_without_effect_are_named_with_the_reason():
    told = fs.find_ignored_settings(app_with(producer_acks=1, stream_wait_empty=False))
    assert set(told) == {"producer_acks", "stream_wait_empty"}


def test_a_new_topic_uses_the_brokers_replication_factor_unless_one_is_set():
    assert fs.resolve_replication_factor(app_with()) == -1
    assert fs.resolve_replication_factor(app_with(), 3) == 3
    assert fs.resolve_replication_factor(app_with(topic_replication_factor=1)) == 1
    assert get_runtime(app_with()).context.settings.kafka == {}


def faust_takes_none(name):
    try:
        setattr(app_with().conf, name, None)
    except TypeError:
        return False
    return True


TOLD = sorted({*fs.TRANSLATIONS, *fs.USED_BY_FAUST, *fs.IGNORED_SETTINGS})


@pytest.mark.parametrize("name", [name for name in TOLD if faust_takes_none(name)])
def test_a_setting_of_none_counts_as_unset(name):
    app = app_with()
    setattr(app.conf, name, None)
    assert load_settings(app, app.conf.broker) == loaded()
    assert name not in fs.find_ignored_settings(app)


async def test_settings_without_effect_are_logged_when_a_worker_starts(tmp_path, caplog):
    app = app_with(producer_acks=1, store="rocksdb://", table_key_index_size=2)
    caplog.set_level(logging.INFO)
    async with TopologyDriver(app, tmp_path):
        told = re.findall(r"setting_without_effect setting=(\w+) reason=['\"]", caplog.text)
    assert sorted(told) == ["producer_acks", "store", "table_key_index_size"]


def test_a_custom_sensor_is_reported():
    class Prometheus(faust.Monitor):
        pass

    app = app_with()
    app.monitor = Prometheus()
    assert "/metrics" in fs.find_ignored_settings(app)["Prometheus"]


def test_the_banner_shows_the_store_that_is_used():
    assert str(app_with().conf.store) == "rocksdb:"
    memory = app_with(store="memory://")
    assert str(memory.conf.store) == "rocksdb:"
    assert "store" in fs.find_ignored_settings(memory)
