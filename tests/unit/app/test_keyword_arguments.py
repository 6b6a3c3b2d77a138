"""The public classes take type arguments, and declarations show and check their arguments."""

from __future__ import annotations

import inspect
from datetime import timedelta
from typing import get_args, get_origin

import faust
import pytest
from faust.types.settings import params, sections

import onceflow
from onceflow.engine.adapter.app_argument_types import FaustAppOptions
from onceflow.engine.adapter.faust_settings import find_ignored_settings
from onceflow.engine.adapter.transport import load_settings
from onceflow.errors import ConfigError
from onceflow.settings import SETTING_NAMES


@pytest.fixture
def app():
    return onceflow.App("arguments", broker="onceflow://127.0.0.1:1")


async def ignore(*_):
    pass


@pytest.mark.parametrize(
    "kind",
    [
        *(onceflow.Topic, onceflow.Pairs, onceflow.Table, onceflow.GlobalTable, onceflow.SetTable),
        *(onceflow.SetGlobalTable, onceflow.VersionedTable, onceflow.WindowWrapper),
        onceflow.Timers,
    ],
)
def test_a_keyed_class_takes_two_type_arguments(kind):
    assert (get_origin(kind[str, int]), get_args(kind[str, int])) == (kind, (str, int))


@pytest.mark.parametrize(
    "kind",
    [
        *(onceflow.Stream, onceflow.RecordEvent, onceflow.WindowSet, onceflow.KeyVersions),
        *(onceflow.Timer, onceflow.Found, onceflow.FoundRow),
    ],
)
def test_a_class_of_values_takes_one_type_argument(kind):
    assert (get_origin(kind[int]), get_args(kind[int])) == (kind, (int,))


def test_the_exported_classes_are_those_that_an_app_creates(app):
    assert type(app.topic("t")) is onceflow.Topic
    assert type(app.Table("t")) is onceflow.Table
    assert type(app.agent("t")(ignore)) is onceflow.Agent
    assert get_args(onceflow.Duration.__value__) == (float, timedelta)


@pytest.mark.parametrize(
    ("method", "name", "default"),
    [
        ("topic", "value_type", None),
        ("topic", "allow_empty", False),
        ("agent", "concurrency", 1),
        ("Table", "default", None),
        ("Table", "ttl_clock", "event"),
        ("GlobalTable", "key_type", None),
        ("SetTable", "partitions", None),
        ("windowed_aggregate", "aggregates", ("count",)),
    ],
)
def test_a_signature_names_an_argument_with_its_default(app, method, name, default):
    assert inspect.signature(getattr(app, method)).parameters[name].default == default


def test_type_checkers_know_every_setting_of_onceflow_and_faust():
    named = inspect.signature(onceflow.App).parameters.keys()
    assert "commit_interval_ms" in named
    of_faust = {*faust.Settings.SETTINGS, *inspect.signature(faust.App).parameters}
    assert not {*SETTING_NAMES, *of_faust} - named - FaustAppOptions.__annotations__.keys()


def test_only_the_settings_that_were_passed_count_as_arguments():
    assert onceflow.App("arguments", retries_max=1).onceflow_arguments == {"retries_max": 1}


@pytest.mark.parametrize(
    ("method", "wrong", "right"),
    [
        ("topic", "value_typ", "value_type"),
        ("agent", "on_eror", "on_error"),
        ("agent", "call_bound_s", "call_timeout_s"),
        ("Table", "defualt", "default"),
        ("Table", "on_expired", "on_expire"),
        ("GlobalTable", "partition", "partitions"),
        ("SetTable", "keytype", "key_type"),
        ("SetGlobalTable", "keytype", "key_type"),
        ("Timers", "ondue", "on_due"),
        ("join", "witin", "within"),
        ("group_by", "nme", "name"),
        ("windowed_aggregate", "aggregate", "aggregates"),
    ],
)
def test_a_misspelt_argument_is_rejected_with_the_nearest_name(app, method, wrong, right):
    with pytest.raises(ConfigError, match=rf"{method} has no argument {wrong}\..* mean {right}\?"):
        getattr(app, method)("name", **{wrong: 1})


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("commit_intervall_ms", "commit_interval_ms"),
        ("max_poll_records", "broker_max_poll_records"),
        ("value_deserializer", "value_serializer"),
        ("brokers", "broker"),
        ("life_span", "lifespan"),
        ("record_bound_s", "record_timeout_s"),
    ],
)
def test_a_misspelt_argument_of_the_app_is_rejected_with_the_nearest_name(wrong, right):
    with pytest.raises(ConfigError, match=rf"App has no argument {wrong}\..* mean {right}\?"):
        onceflow.App("arguments", **{wrong: 1})


@pytest.mark.parametrize("name", ["keep_past", "typed_keys", "region", "zzz"])
def test_an_argument_of_the_app_is_rejected_although_it_resembles_none(name):
    with pytest.raises(ConfigError, match=rf"no argument {name}\..*'onceflow docs upgrading'"):
        onceflow.App("arguments", **{name: "24h"})


def test_the_app_accepts_every_argument_of_faust():
    parameters = inspect.signature(faust.App).parameters.keys() - {"id", "options"}
    for name in {*faust.Settings.SETTINGS, *parameters, "env"} - {"broker"}:
        assert onceflow.App("arguments", **{name: None}).onceflow_arguments == {}
    assert onceflow.App("arguments", env={"TOPIC_PARTITIONS": "5"}).conf.topic_partitions == 5


def test_a_faust_app_runs_with_unknown_arguments_and_reports_them():
    app = faust.App("arguments", broker="onceflow://127.0.0.1:1", region="north", on_error="stop")
    assert app.agent(app.topic("t"), zzz=1)(ignore).channel.topics == ("t",)
    ignored = find_ignored_settings(app)
    assert ignored.keys() == {"region", "on_error"}
    assert "use onceflow.App" in ignored["on_error"]


def test_an_unknown_parameter_of_the_broker_url_is_rejected():
    app = onceflow.App("arguments", broker="onceflow://127.0.0.1:1?keep_past=24h")
    with pytest.raises(ConfigError, match="no setting keep_past"):
        load_settings(app, app.conf.broker)


def test_an_agent_that_declares_its_topic_takes_the_options_of_a_topic(app):
    assert app.agent("t", select=lambda *_: True)(ignore).channel.selection is not None


def test_an_agent_cannot_change_a_topic_that_is_already_declared(app):
    with pytest.raises(ConfigError, match=r"cannot apply time= .* Pass it to app.topic"):
        app.agent(app.topic("t"), time="at")
    with pytest.warns(UserWarning, match="cannot apply partitions=") as caught:
        agent = app.agent(app.topic("t"), partitions=3)(ignore)
    assert ([each.filename for each in caught], agent.channel.partitions) == ([__file__], None)


def test_an_unknown_argument_is_still_a_type_error(app):
    with pytest.raises(TypeError, match=r"See help\(onceflow.App.Table\)"):
        app.Table("t", zzz=1)


def test_rare_arguments_of_faust_still_take_effect(app):
    assert app.Table("t", recovery_buffer_size=7).recovery_buffer_size == 7
    assert app.agent("t", partitions=3)(ignore).channel.partitions == 3


def test_a_subclass_of_table_receives_its_own_arguments(app):
    class Seeded(onceflow.Table[str, int]):
        def __init__(self, app, **options):
            self.defaults = options.pop("defaults")
            super().__init__(app, **options)

    app.conf.Table = Seeded
    assert app.Table("t", defaults={"a": 1}).defaults == {"a": 1}


def test_another_subclass_of_app_receives_its_own_arguments():
    class Prefixed(faust.App):
        def topic(self, name, *, prefix, **options):
            return super().topic(prefix + name, **options)

    class Both(onceflow.App, Prefixed):
        pass

    assert Both("arguments").topic("t", prefix="eu-").get_topic_name() == "eu-t"


def test_a_subclass_of_the_settings_receives_its_own_arguments():
    class WithPorts(faust.Settings):
        def on_init(self, id, **options):  # noqa: A002 - Faust's argument
            self.web_ports = options.pop("web_ports")
            super().on_init(id, **options)

    class Custom(onceflow.App):
        Settings = WithPorts

    assert Custom("arguments", web_ports=[1, 2]).conf.web_ports == [1, 2]


def test_a_setting_that_a_subclass_declares_is_accepted_and_others_are_rejected():
    class WithRegion(faust.Settings):
        @sections.Common.setting(params.Str, default="south")
        def region(self):
            """The region."""

    class Custom(onceflow.App):
        Settings = WithRegion

    assert Custom("arguments", region="north").conf.region == "north"
    with pytest.raises(ConfigError, match="Did you mean region"):
        Custom("arguments", regoin="north")


def test_a_later_base_class_receives_its_own_arguments():
    class Regional(faust.App):
        def __init__(self, name, **options):
            self.region = options.pop("region")
            super().__init__(name, **options)

    class Both(onceflow.App, Regional):
        pass

    assert Both("arguments", region="north").region == "north"


def test_a_subclass_of_agent_receives_its_own_arguments(app):
    class Timed(onceflow.Agent):
        def __init__(self, fun, **options):
            self.own = options.pop("time"), options.pop("team")
            super().__init__(fun, **options)

    app.conf.Agent = Timed
    assert app.agent(app.topic("t"), time=1, team=2)(ignore).own == (1, 2)
