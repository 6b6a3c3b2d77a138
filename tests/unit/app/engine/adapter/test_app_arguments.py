"""The arguments of ``onceflow.App`` as people type them, and as editors show them."""

from __future__ import annotations

import ast
import inspect
from importlib.metadata import version

import pytest

import onceflow
from onceflow.engine.adapter import app as module
from onceflow.engine.adapter.transport import load_settings
from onceflow.errors import ConfigError
from onceflow.settings import Settings


def test_a_non_kafka_broker_url_is_reported_without_its_password():
    with pytest.raises(ConfigError, match=r"redis://me:\*\*\*@host"):
        onceflow.App("shop", broker="redis://me:hunter2@host")


def test_deprecated_arguments_of_faust_are_accepted():
    app = onceflow.App("x", commit_interval=5, topic_partitions=3)
    with pytest.warns(FutureWarning, match="broker_commit_interval"):
        assert app.conf.topic_partitions == 3


def test_kafka_client_options_may_be_passed_directly_as_in_the_url():
    app = onceflow.App("x", kafka={"acks": "all"}, **{"kafka.linger.ms": 7})
    assert load_settings(app, []).kafka == {"acks": "all", "linger.ms": 7}


def test_editors_show_every_setting_with_its_default():
    typed = next(
        node
        for node in ast.walk(ast.parse(inspect.getsource(module)))
        if isinstance(node, ast.FunctionDef) and node.name == "__init__"
    ).args
    shown = {
        argument.arg: ast.literal_eval(default)
        for argument, default in zip(typed.kwonlyargs, typed.kw_defaults, strict=True)
    }
    assert str(onceflow.App("x").conf.broker[0]) == shown.pop("broker")
    assert shown.pop("lifespan") is None, "it is code, and so not a setting"
    assert shown.keys() == set(Settings.model_fields)
    assert Settings.load(shown, {}).model_dump() == Settings.load({}, {}).model_dump()


def test_the_package_exposes_its_names_and_version():
    assert {*onceflow.__all__, "__version__"} <= {*dir(onceflow)}
    assert onceflow.__version__ == version("onceflow")
