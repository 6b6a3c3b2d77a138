"""Commands of operators without servers: help, usage, completion, effective settings of an app."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from onceflow.cli import main

ONCEFLOW = Path(sys.executable).with_name("onceflow")


@pytest.mark.parametrize("command", ["check", "lag", "topology", "config"])
def test_commands_for_scripts_document_their_exit_codes(capsys, command):
    with pytest.raises(SystemExit) as left:
        main([command, "--help"])
    shown = " ".join(capsys.readouterr().out.split())
    assert left.value.code == 0
    assert "Exit codes: 0" in shown


@pytest.mark.parametrize(
    "arguments",
    [
        ["lag"],
        ["lag", "shop:app", "--app", "shop"],
        ["lag", "--app", "shop", "--timeout", "0"],
        ["check", "--broker", "a b"],
        ["topology"],
        ["topology", "no_such_module:app"],
    ],
)
def test_wrong_usage_ends_with_the_code_of_usage(arguments, monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    with pytest.raises(SystemExit) as left:
        main(arguments)
    assert left.value.code == 2


def test_without_an_application_a_broker_has_to_be_named(monkeypatch, capsys):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    with pytest.raises(SystemExit) as left:
        main(["check"])
    assert left.value.code == 2
    assert "ONCEFLOW_BROKER" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "completed"),
    [
        ("onceflow l", "lag"),
        ("onceflow lag --b", "--broker"),
        ("onceflow topology x:y -o m", "mermaid"),
    ],
)
def test_shells_complete_commands_options_and_values(words, completed):
    environ = os.environ | {
        "_ONCEFLOW_COMPLETE": "complete_bash",
        "COMP_WORDS": words,
        "COMP_CWORD": str(words.count(" ")),
    }
    done = subprocess.run([ONCEFLOW], env=environ, capture_output=True, text=True, check=True)
    assert completed in done.stdout.splitlines()


def test_settings_of_an_application_say_what_came_from_its_arguments(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("SHOP_APP", "shop")
    monkeypatch.setenv("SHOP_BROKER", "onceflow://localhost:9?commit_interval_ms=50")
    monkeypatch.setenv("SHOP_DATA", str(tmp_path))
    sys.modules.pop("harness.driver.shop_app", None)
    importlib.import_module("harness.driver.shop_app")
    with pytest.raises(SystemExit) as left:
        main(["config", "harness.driver.shop_app:app", "--explain", "-o", "json"])
    sys.modules.pop("harness.driver.shop_app", None)
    rows = {each["name"]: each for each in json.loads(capsys.readouterr().out)}
    assert left.value.code == 0
    assert rows["commit_interval_ms"]["value"] == "50"
    assert rows["commit_interval_ms"]["source"] == "argument"
