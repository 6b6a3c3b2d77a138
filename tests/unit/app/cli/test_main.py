"""The command line as a whole: help, exit codes, lazy imports, settings."""

from __future__ import annotations

import json
import shlex
import sys
import types
from typing import TYPE_CHECKING, Any

import pytest
import typer
from typer.core import TyperGroup

from harness.commands.command_line import find_usage_error, walk_commands
from onceflow import cli, errors
from onceflow.settings import Settings

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Run the command line in an empty directory; return (exit code, output, talk)."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")

    def call(*arguments: str) -> tuple[Any, str, str]:
        with pytest.raises(SystemExit) as caught:
            cli.main(arguments)
        printed = capsys.readouterr()
        return caught.value.code, printed.out, printed.err

    return call


def raising(error: BaseException) -> types.ModuleType:
    module = types.ModuleType("raising")
    module.app = typer.Typer()

    @module.app.command()
    def fail() -> None:
        raise error

    return module


Run = "Callable[..., tuple[Any, str, str]]"


def test_help_lists_the_current_commands_and_the_exit_codes(run: Run):
    code, out, _ = run("--help")
    assert code == 0
    for name, noun in cli.COMMANDS.items():
        assert name in out
        assert noun.summary in out
    assert "4 fenced or data at risk" in out.replace("\n  ", " ")


def test_no_arguments_show_the_help(run: Run):
    code, out, err = run()
    assert code == 2
    assert "Develop:" in out + err


@pytest.mark.parametrize("noun", list(cli.COMMANDS))
def test_every_command_explains_itself(run: Run, noun: str):
    code, out, _ = run(noun, "--help")
    assert code == 0
    assert "--install-completion" not in out


def test_no_flag_is_shown_with_a_type(run: Run):
    for name, _ in walk_commands():
        code, out, _ = run(*name.split()[1:], "--help")
        assert (code, "--help" in out, "<bool" in out) == (0, True, False), name


def test_every_help_ends_with_exit_codes_or_valid_examples():
    for name, command in walk_commands():
        assert not find_usage_error([*name.split()[1:], "--help"]), name
        if isinstance(command, TyperGroup) and not command.invoke_without_command:
            assert (command.epilog or "").startswith("Exit codes: 0 "), name
            continue
        paragraphs = [" ".join(each.split()) for each in command.help.strip().split("\n\n")]
        examples = [each for each in paragraphs if each.startswith("Example: ")]
        assert examples, name
        assert examples == paragraphs[-len(examples) :], name
        for example in examples:
            assert example.startswith(f"Example: {name}"), name
            assert not find_usage_error(shlex.split(example)[2:]), example


def test_the_version_is_printed(run: Run):
    code, out, _ = run("--version")
    assert code == 0
    assert out.startswith("onceflow 0.")


@pytest.mark.parametrize(
    ("typed", "meant"), [("workr", "worker"), ("topologies", "topology"), ("txns", "txn")]
)
def test_an_unknown_command_is_a_usage_error_that_names_a_similar_one(
    run: Run, typed: str, meant: str
):
    code, _, err = run(typed, "shop:app")
    assert code == 2
    assert f"No such command {typed!r}. Did you mean {meant}?" in err
    assert "onceflow docs upgrading" in err


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.ConfigError("x"), 2),
        (errors.TopologyError("x"), 2),
        (errors.Unreachable("x"), 3),
        (errors.Fenced("x"), 4),
        (errors.DataAtRisk("x"), 4),
        (errors.ProcessingError("x"), 1),
        (errors.InvariantViolation("x"), 4),
    ],
)
def test_an_error_becomes_the_exit_code_of_its_class(
    run: Run, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int
):
    monkeypatch.setitem(sys.modules, "raising", raising(error))
    monkeypatch.setitem(cli.COMMANDS, "raise", cli.COMMANDS["dev"]._replace(module="raising"))
    got, out, err = run("raise")
    assert got == code
    assert out == ""
    assert "x" in err


def test_a_bug_shows_where_it_is(run: Run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "raising", raising(errors.InvariantViolation("INV-A-1: x")))
    monkeypatch.setitem(cli.COMMANDS, "raise", cli.COMMANDS["dev"]._replace(module="raising"))
    _, _, err = run("raise")
    assert "Traceback" in err
    assert "Please report" in err


def test_config_explains_every_setting_in_json(run: Run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ONCEFLOW_COMMIT_INTERVAL_MS", "20")
    code, out, _ = run("config", "--explain", "-o", "json")
    assert code == 0
    rows = {row["name"]: row for row in json.loads(out)}
    assert set(rows) >= set(Settings.model_fields) - {"kafka"}
    assert rows["commit_interval_ms"].keys() == {"name", "value", "source", "doc"}
    assert rows["commit_interval_ms"]["value"] == "20"
    assert rows["commit_interval_ms"]["source"] == "environment"


def test_a_piped_table_has_a_whole_setting_on_each_line(run: Run):
    lines = run("config", "--explain")[1].splitlines()
    for row in Settings.load({}, {}).explain():
        assert [line for line in lines if row.name in line and row.doc in line], row.name


def test_config_reads_the_file_of_the_directory_and_masks_secrets(run: Run, tmp_path: Path):
    (tmp_path / "onceflow.toml").write_text('retries_max = 9\nkafka.sasl.password = "hunter2"\n')
    code, out, _ = run("config", "--explain")
    assert code == 0
    assert "retries_max" in out
    assert "file" in out
    assert "hunter2" not in out


def test_a_password_in_an_error_is_hidden(run: Run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ONCEFLOW_FILE", "onceflow://me:hunter2@host")
    code, _, err = run("config")
    assert code == 2
    assert "onceflow://me:***@host" in err


def test_config_without_explain_shows_names_and_values(run: Run):
    _, out, _ = run("config", "--output", "json")
    assert {"name": "retries_max", "value": "3"} in json.loads(out)


def test_a_wrong_setting_ends_with_2_and_says_what_to_correct(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("ONCEFLOW_RUN_RECORDS", "many")
    code, out, err = run("config")
    assert (code, out) == (2, "")
    assert "run_records = 'many' (environment)" in err


def test_a_wrong_number_of_processes_is_a_usage_error(run: Run):
    code, _, err = run("worker", "shop:app", "--processes", "0")
    assert code == 2
    assert "--processes" in err
