"""``onceflow docs``: pages, sections and unknown names."""

from __future__ import annotations

from pathlib import Path

import pytest

from onceflow import cli
from onceflow.cli.manual import split_sections

DOCS = Path(__file__).parents[4] / "app" / "docs"


@pytest.fixture
def docs(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def call(*arguments):
        with pytest.raises(SystemExit) as caught:
            cli.main(["docs", *arguments])
        return caught.value.code, *capsys.readouterr()

    return call


def test_docs_lists_every_page_with_its_title(docs):
    code, out, _ = docs()
    titles = dict(line.split(maxsplit=1) for line in out.splitlines())
    assert code == 0
    own = {DOCS / f"{name}.md" for name in titles if not name.startswith("consensus/")}
    assert own == set(DOCS.rglob("*.md"))
    assert "consensus/operating" in titles
    assert titles["reference/cli"] == "Command line"


@pytest.mark.parametrize("name", ["keys", "keys.md", "../keys.md", "app/docs/keys.md"])
def test_docs_prints_a_page_by_name_link_or_path(docs, name):
    assert docs(name) == (0, (DOCS / "keys.md").read_text("utf-8"), "")


@pytest.mark.parametrize("name", ["consensus/operating", "consensus/docs/operating.md"])
def test_docs_prints_a_page_of_the_coordinator(docs, name):
    assert docs(name) == (0, (DOCS.parents[1] / "consensus/docs/operating.md").read_text(), "")


def test_docs_prints_the_runbook_of_an_alert(docs):
    code, out, _ = docs("alerts#OnceflowWorkerDown")
    assert code == 0
    assert out.lstrip("# ").startswith("OnceflowWorkerDown\n")
    assert "# OnceflowNoWorkerLeft" not in out


def test_a_section_includes_its_code_and_its_subsections():
    section = "## `on_error`, [b](b.md)\n\n```python\n# comment\n```\n\n### Inner\n\ntext"
    sections = split_sections(f"# Page\n\n{section}\n\n## Last\n\nend\n")
    assert list(sections) == ["page", "on_error-b", "inner", "last"]
    assert sections["on_error-b"] == section
    assert sections["last"] == "## Last\n\nend"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("jions", "joins"), ("cli", "reference/cli"), ("keys#limts", "limits")],
)
def test_docs_suggests_a_similar_name(docs, typed, meant):
    code, out, err = docs(typed)
    assert (code, out) == (2, "")
    assert f"Did you mean {meant}" in err


def test_docs_reads_nothing_outside_the_manual(docs, tmp_path):
    (tmp_path / "notes.md").write_text("# Notes\n")
    for name in ("notes.md", str(tmp_path / "notes.md"), "../ARCHITECTURE.md", "reference", ""):
        assert docs(name)[:2] == (2, "")
