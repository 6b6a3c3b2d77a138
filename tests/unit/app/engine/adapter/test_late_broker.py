"""The broker may be set at any time, and apps that use other brokers are unaffected."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings

import faust
import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError

URL = "onceflow://localhost:1"


def by_argument(url):
    return faust.App("late", broker=url)


def by_handler(url):
    app = faust.App("late")

    # Several, because Faust calls them in any order.
    for _ in range(9):

        @app.on_configured.connect
        def configure(app, conf, **_):
            conf.broker = url

    return app


def by_assignment(url):
    app = faust.App("late")
    app.conf.broker = url
    return app


WAYS = [by_argument, by_handler, by_assignment]


@pytest.mark.parametrize("way", WAYS)
def test_the_engine_is_enabled_whenever_the_broker_is_set(way):
    app = way(URL)
    assert type(app.Table("t")) is Table
    assert get_runtime(app).clients.config.bootstrap_servers == "localhost:1"


@pytest.mark.parametrize("way", WAYS)
def test_an_app_of_another_broker_is_left_alone(way):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        app = way("kafka://localhost:1")
    assert type(app.Table("t")) is faust.Table


@pytest.mark.parametrize("part", [lambda app: app.topic("t"), lambda app: app.Table("t")])
def test_setting_the_broker_after_declaring_topics_tables_or_agents_is_rejected(part):
    app = faust.App("late")
    part(app)
    with pytest.raises(ConfigError, match="declare the first topic, table or agent"):
        app.conf.broker = URL


@pytest.mark.filterwarnings("ignore::faust.exceptions.AlreadyConfiguredWarning")
def test_another_broker_after_the_first_was_used_is_rejected():
    app = by_argument(URL)
    app.conf.broker = URL
    get_runtime(app)
    app.conf.broker = URL
    with pytest.raises(ConfigError, match="onceflow://other:1"):
        app.conf.broker = "onceflow://other:1"


@pytest.mark.parametrize("url", ["kafka://later:9", "later:9", "onceflow://later:9"])
def test_an_onceflow_app_treats_a_broker_set_later_like_one_set_at_creation(url):
    app = onceflow.App("late")
    app.conf.broker = url
    assert get_runtime(app).clients.config.bootstrap_servers == "later:9"


def test_an_ipv6_address_keeps_its_brackets():
    app = by_argument("onceflow://[::1]:9092;[fe80::1]")
    assert get_runtime(app).clients.config.bootstrap_servers == "[::1]:9092,[fe80::1]:9092"


@pytest.mark.parametrize("way", WAYS)
def test_an_environment_variable_overrides_the_brokers_set_in_code(way, monkeypatch):
    """In a container they have another address."""
    monkeypatch.setenv("ONCEFLOW_BROKER", "kafka://kafka-1,kafka-2:9093")
    runtime = get_runtime(way(f"{URL}?commit_interval_ms=70"))
    assert runtime.clients.config.bootstrap_servers == "kafka-1:9092,kafka-2:9093"
    assert runtime.context.settings.commit_interval_ms == 70


def test_the_faust_environment_variable_overrides_the_onceflow_one(monkeypatch):
    monkeypatch.setenv("ONCEFLOW_BROKER", "kafka:9092")
    monkeypatch.setenv("BROKER_URL", "onceflow://other:9092")
    assert (
        get_runtime(faust.App("late", broker=URL)).clients.config.bootstrap_servers == "other:9092"
    )


@pytest.mark.parametrize("name", ["WEB_PORT", "FAUST_WEB_PORT"])
def test_a_service_called_web_sets_no_port(name):
    """Kubernetes gives its address to every container of the namespace."""
    program = "import onceflow; print(onceflow.App('late').conf.web_port)"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, name: "tcp://10.0.0.1:80"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == "6066\n"
