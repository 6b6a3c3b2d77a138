"""The guides and the README against the code."""

from __future__ import annotations

import ast
import itertools
import os
import re
import shlex
import subprocess
from typing import TYPE_CHECKING

import pytest

from codebase.sources import ROOT, expect_none
from harness.commands.command_line import find_usage_error
from onceflow.settings import Settings

if TYPE_CHECKING:
    from pathlib import Path

DOCUMENTS = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "app" / "ARCHITECTURE.md",
    *sorted((ROOT / "app" / "docs").rglob("*.md")),
    *sorted((ROOT / "consensus").rglob("*.md")),
    *sorted((ROOT / "examples").rglob("*.md")),
    ROOT / "docker" / "README.md",
]
OPERATORS = frozenset({"&", "&&", "|", "||", ";", ">", ">>", "<"})
"""Where a command ends for the shell."""


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def defaults_in_tables(text: str) -> list[tuple[str, str]]:
    """Each setting in a table with the columns Setting and Default, and the default shown there."""
    tables = re.findall(r"^\| setting \| default \|.*\n((?:\|.*\n)+)", text.lower(), re.MULTILINE)
    return [
        (name, (value or "").strip(' `"'))
        for names, values in re.findall(r"^\| (`.*?`) \| ([^|]*)\|", "".join(tables), re.MULTILINE)
        for name, value in itertools.zip_longest(
            re.findall(r"`(\w+)`", names), re.split("[,;] ", values)
        )
    ]


def plain(value: str) -> str:
    """A value without what may differ in writing: ``2,000`` or ``64.0MiB``."""
    return re.sub(r",|\.0(?![\d.])", "", value.lower())


def test_guides_name_settings_with_their_defaults():
    defaults = {row.name: row.value for row in Settings.load({}, {}).explain()}
    expect_none(
        f"{document.name}: {name} is {defaults[name]}, not {value}"
        for document in DOCUMENTS
        for name, value in defaults_in_tables(document.read_text("utf-8"))
        if defaults.get(name)
        and plain(value.replace(" ", "")) not in re.split(r"[ ()]", plain(defaults[name]))
    )


def test_defaults_are_found_in_a_table():
    text = "| Setting | Default |\n|---|---|\n| `a`, `b` | `1`, 2,000 |\n\n| `c` | 3 |\n"
    assert defaults_in_tables(text) == [("a", "1"), ("b", "2,000")]


def calls_of_onceflow(text: str) -> list[list[str]]:
    """Arguments of each ``onceflow`` at a prompt, without what the shell does with the command."""
    prompts = [
        prompt
        for block in blocks(text, "console")
        for prompt in re.findall(r"^ *\$ (.*)", block.replace("\\\n", " "), re.MULTILINE)
    ]
    return [
        list(itertools.takewhile(lambda word: word not in OPERATORS, words[at + 1 :]))
        for words in (shlex.split(prompt, comments=True) for prompt in prompts)
        for at, word in enumerate(words)
        if word in {"onceflow", ".venv/bin/onceflow"}
    ]


def test_commands_in_documents_parse():
    called = [
        (document.relative_to(ROOT), call)
        for document in DOCUMENTS
        for call in calls_of_onceflow(document.read_text("utf-8"))
    ]
    assert {call[0] for _, call in called} > {"worker", "kafka", "meta", "txn", "dlq"}
    expect_none(
        f"{place}: onceflow {shlex.join(call)}: {why}"
        for place, call in called
        if (why := find_usage_error(call))
    )


def test_commands_are_found_among_what_else_a_console_shows():
    text = """
```console
$ onceflow worker shop:app \\
    --processes 2 &
onceflow: this is output
   $ docker compose exec worker-1 onceflow lag shop:app   # and a comment
```
"""
    assert calls_of_onceflow(text) == [
        ["worker", "shop:app", "--processes", "2"],
        ["lag", "shop:app"],
    ]


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("wrker shop:app", "wrker"),
        ("kafka begin", "begin"),
        ("kafka", "NoArgs"),
        ("worker", "MODULE:APP"),
        ("worker shop:app --proceses 2", "--proceses"),
        ("worker shop:app --processes two", "integer"),
        ("topology shop:app -o drawing", "drawing"),
        ("handback shop:app other:app", "other:app"),
        ("meta members", ""),
    ],
)
def test_wrong_commands_are_recognised(command, why):
    found = find_usage_error(command.split())
    assert why in found
    assert bool(why) == bool(found)


def test_make_targets_in_documents_exist():
    makefile = (ROOT / "Makefile").read_text("utf-8")
    targets = set(re.findall(r"^([a-z-]+):.*## ", makefile, re.MULTILINE))
    named = {
        target
        for document in DOCUMENTS
        for block in blocks(document.read_text("utf-8"), "console")
        for target in re.findall(r"^\$ make ([a-z-]+)", block, re.MULTILINE)
    }
    assert {"run", "test", "check", "setup", "help", "docs", "reference"} <= targets
    assert named <= targets


def test_make_takes_the_python_that_it_is_given_also_beside_uv(tmp_path):
    for program in ("given", "uv"):
        (tmp_path / program).write_text('#!/bin/sh\necho "$0 $*" >>called\n')
        (tmp_path / program).chmod(0o755)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTHON": "", "MAKEFLAGS": ""}
    makefile = ["make", "-f", ROOT / "Makefile", ".venv/bin/python"]
    for given in ([], ["PYTHON=given"]):
        subprocess.run([*makefile, *given], check=True, cwd=tmp_path, env=environment)
    called = (tmp_path / "called").read_text("utf-8").splitlines()
    assert "/uv venv" in called[0]
    assert "/given -m venv" in called[-1]


def test_python_in_documents_is_python():
    for document in DOCUMENTS:
        for block in blocks(document.read_text("utf-8"), "python"):
            ast.parse(block, str(document))


def anchors(text: str) -> set[str]:
    """The anchors that a document's headings have on the web."""
    prose = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", re.sub(r"\]\([^)]*\)", "]", prose), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings}


def leads_nowhere(document: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = document.parent / name if name else document
    if not target.exists():
        return True
    return bool(anchor) and anchor not in anchors(target.read_text("utf-8"))


def test_links_between_documents_lead_somewhere():
    expect_none(
        f"{document.relative_to(ROOT)}: {link}"
        for document in DOCUMENTS
        for link in re.findall(r"\]\(([^)\s]+)\)", document.read_text("utf-8"))
        if "://" not in link and leads_nowhere(document, link)
    )


def test_a_link_that_leads_nowhere_is_recognised(tmp_path):
    (tmp_path / "a.md").write_text(
        "# A guide\n\n```console\n# No heading\n```\n\n## `on_error`, [b](b.md)\n"
    )
    document = tmp_path / "b.md"
    links = ["c.md", "a.md#no-heading", "a.md#a-guide", "a.md#on_error-b", "a.md"]
    assert [leads_nowhere(document, link) for link in links] == [True, True, False, False, False]
