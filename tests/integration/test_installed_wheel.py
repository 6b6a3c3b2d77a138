"""An installed wheel needs nothing of the repository: it runs the demo, and a user's program."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long]

_REPOSITORY = Path(__file__).parents[2]

_PROGRAM = """
import onceflow

app = onceflow.App("shop")
spent = app.Table("spent", default=int)


@app.agent(app.topic("orders", key_type=str, value_serializer="json"))
async def add(stream):
    async for customer, order in stream.items():
        spent[customer] += order["cents"]
"""

_COMMAND = """
import onceflow, sys
assert onceflow.__file__.startswith(sys.argv.pop(1)), onceflow.__file__
from onceflow.cli import main
main()
"""


def build(target, source, directory):
    command = [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", str(directory)]
    subprocess.run(command, cwd=source, check=True, capture_output=True)
    (built,) = directory.glob("onceflow-*")
    return built


@pytest.fixture
def wheel(tmp_path):
    return build("wheel", _REPOSITORY, tmp_path)


@pytest.fixture
def run(wheel, tmp_path):
    place = tmp_path / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(place)

    def run(*words):
        """Run a command; its processes find the wheel first as well."""
        done = subprocess.run(
            [sys.executable, "-c", _COMMAND, str(place), *words],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(place)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def test_an_installed_wheel_prints_the_manual(run):
    manual = _REPOSITORY / "app/docs"
    pages = [*manual.rglob("*.md"), *(_REPOSITORY / "consensus/docs").rglob("*.md")]
    assert len(run("docs").splitlines()) == len(pages)
    assert run("docs", "consensus/operating#a-damaged-log").startswith("## A damaged log\n")
    assert run("docs", "reference/kafka") == (manual / "reference/kafka.md").read_text("utf-8")


def test_a_wheel_from_the_sdist_has_the_same_files(wheel, tmp_path):
    with tarfile.open(build("sdist", _REPOSITORY, tmp_path / "sdist")) as archive:
        archive.extractall(tmp_path / "source")
    (source,) = (tmp_path / "source").iterdir()
    rebuilt = build("wheel", source, tmp_path / "rebuilt")
    with zipfile.ZipFile(wheel) as first, zipfile.ZipFile(rebuilt) as second:
        assert first.namelist() == second.namelist()


@pytest.mark.kafka
@pytest.mark.usefixtures("kafka")
def test_an_installed_wheel_runs_the_demo_and_a_users_program(run, tmp_path, monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    (tmp_path / "shop.py").write_text(_PROGRAM)
    (tmp_path / "orders.jsonl").write_text('{"c": "ann", "cents": 3}\n{"c": "ann", "cents": 4}\n')

    assert run("try", "shop:app", "orders.jsonl", "--key", "c") == "table spent  ann  7\n"
    verdict = run("demo", "--flights", "2000", "--kills", "1").splitlines()[-1]
    assert verdict.startswith("VERIFIED lost=0 doubled=0 wrong=0 flights=2000 ")


@pytest.mark.kafka
@pytest.mark.timeout(900)
def test_the_iceberg_example_needs_only_the_wheel_with_its_extra(wheel, kafka, unique, tmp_path):
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environ["PATH"] = f"{tmp_path}/venv/bin{os.pathsep}{environ['PATH']}"
    environ["ONCEFLOW_BROKER"] = kafka.bootstrap

    def run(command, code=0):
        done = subprocess.run(
            command,
            shell=True,
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    install = "uv pip install --python venv/bin/python" if shutil.which("uv") else "pip install"
    run(f"'{sys.executable}' -m venv venv")
    run(f"{install} {wheel.name}")
    guide = (_REPOSITORY / "app/docs/sinks-iceberg.md").read_text("utf-8")
    (tmp_path / "shop.py").write_text(re.search(r"```python\n(.*?)```", guide, re.DOTALL)[1])
    assert "onceflow[iceberg]" in run("onceflow worker shop:app", code=2).stderr

    run(f"{install} '{wheel.name}[iceberg]'")
    topic = unique("orders")  # Other tests share the broker.
    example = (_REPOSITORY / "examples/features/iceberg_sink.py").read_text("utf-8")
    example = example.replace('"orders"', repr(topic)).replace("iceberg-sink", unique("lake"))
    (tmp_path / "iceberg_sink.py").write_text(example.replace("localhost:9092", kafka.bootstrap))
    session = re.search(r"\$ python iceberg_sink.*?(?=```)", guide, re.DOTALL)[0]
    for step in session.replace(" orders ", f" {topic} ").split("$ ")[1:]:
        command, _, shown = step.partition("\n")
        assert run(command).stdout.endswith(shown)
