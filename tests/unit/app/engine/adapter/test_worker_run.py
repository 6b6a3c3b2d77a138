"""How ``run`` prepares an application before its worker starts."""

from __future__ import annotations

import logging
import sys
from contextlib import closing, redirect_stdout

import faust
import pytest

import onceflow
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.adapter.worker import PrintLogger, import_app, run
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError


class Ended(faust.Worker):
    """A worker that ends before it connects to anything."""

    def execute_from_commandline(self):
        raise SystemExit(3)


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Write a program whose app has a certain broker; return its path."""
    monkeypatch.chdir(tmp_path)

    def write(broker):
        (tmp_path / "run_shop.py").write_text(
            f"import faust\nfrom {__name__} import Ended\n"
            f"app = faust.App('shop', broker='{broker}', Worker=Ended)\n"
        )
        return "run_shop:app"

    yield write
    sys.modules.pop("run_shop", None)


def test_a_stock_faust_app_runs_with_a_warning_that_it_lacks_exactly_once(program, capsys):
    assert run(program("kafka://127.0.0.1:1")) == 3
    said = capsys.readouterr().err
    assert "shop runs without exactly-once. Its broker URL starts with kafka://" in said
    assert "change it to onceflow://" in said


def test_an_onceflow_app_runs_without_the_exactly_once_warning(program, capsys):
    assert run(program("onceflow://127.0.0.1:1")) == 3
    assert "without exactly-once" not in capsys.readouterr().err


def test_a_stock_faust_app_does_not_support_bounded_runs(program):
    with pytest.raises(ConfigError, match="does not support bounded runs"):
        run(program("kafka://127.0.0.1:1"), until=WorkerExitCondition.CLOSED)


def test_an_unwritable_state_directory_is_reported_before_anything_starts(tmp_path):
    datadir = tmp_path / "taken" / "state"
    datadir.parent.write_text("")
    worker = onceflow.App("shop", datadir=datadir).Worker()
    with pytest.raises(ConfigError, match=rf"{datadir}\S* cannot be written by user \d+ of group"):
        worker.execute_from_commandline()


def test_a_kafka_that_was_started_for_the_app_replaces_the_one_that_it_names(program):
    path = program("onceflow://127.0.0.1:1")
    run(path, broker="127.0.0.1:2")
    assert get_runtime(import_app(path)).clients.config.bootstrap_servers == "127.0.0.1:2"


def test_each_print_is_one_line_of_the_log(caplog):
    with closing(PrintLogger(logging.getLogger("printed"))) as printed, redirect_stdout(printed):
        print("A", 1, ["b"])
        print()
        print("two\nlines")
        print("a bar ", end="")
        print("grows", end="", flush=True)
        print("the end", end="")
    assert [record.getMessage() for record in caplog.records] == [
        "A 1 ['b']",
        "two\nlines",
        "a bar grows",
        "the end",
    ]
