"""Names in the guides against the code: metrics, log events, variables, headers, public names."""

from __future__ import annotations

import re

import onceflow
from codebase.sources import ROOT, expect_none, production
from onceflow.cli.manual import read_manual
from onceflow.decisions.deployment.rules import RULES
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.engine.failures.dead_letters import HEADERS
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.metric_definitions import (
    AUDIT_CATALOGUE,
    CATALOGUE,
    EXIT_CATALOGUE,
    MEMBER_CATALOGUE,
)

GUIDES = ROOT / "app" / "docs"
DOCUMENTS = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(GUIDES.rglob("*.md"))]


def guide(name: str) -> str:
    return (GUIDES / name).read_text("utf-8")


def named(pattern: str) -> set[tuple[str, str]]:
    """What a pattern's group finds in all documents, each with the document's path."""
    return {
        (str(document.relative_to(ROOT)), found)
        for document in DOCUMENTS
        for found in re.findall(pattern, document.read_text("utf-8"))
    }


TABLES = {"onceflow_markers", "onceflow_progress", "onceflow_refused", "onceflow_target"}
"""What sinks make in databases; their names begin as metrics do."""


def test_metrics_in_documents_exist():
    known = {
        spec.name for spec in (*CATALOGUE, *AUDIT_CATALOGUE, *EXIT_CATALOGUE, *MEMBER_CATALOGUE)
    } | TABLES
    found = named(r"`(onceflow_[a-z_]+)(?=[`{])")
    assert found
    expect_none(f"{place}: {name}" for place, name in found if name not in known)


def test_log_events_in_documents_exist():
    found = named(r"\b(?:log|logs|logged as|log\s+events?)\s+`([a-z]+_[a-z_]+)`")
    found |= named(r'"event": ?"([a-z_]+)"')
    assert found
    expect_none(
        f"{place}: {name}"
        for place, name in found
        if name not in {*LogEvent, *DiagnosticKind}
        and not place.endswith(("CHANGELOG.md", "upgrading.md"))
    )


def test_every_log_event_is_logged_somewhere():
    logged = {name for m in production() for name in re.findall(r"LogEvent\.([A-Z_]+)", m.text)}
    expect_none({event.name for event in LogEvent} - logged)


def test_every_diagnostic_is_reported_somewhere():
    used = {name for m in production() for name in re.findall(r"DiagnosticKind\.(\w+)", m.text)}
    used |= {rule.diagnostic.upper() for rule in RULES.values()}
    expect_none({kind.name for kind in DiagnosticKind} - used)


def test_headers_of_dead_letters_are_those_of_the_guide():
    text = guide("error-handling.md").partition("| Header | Content |")[2].partition("\n#")[0]
    assert set(re.findall(r"`(onceflow-[a-z-]+)`", text)) == {*HEADERS, KEY_ORIGIN_HEADER}


def test_public_names_in_documents_exist():
    found = named(r"\bonceflow\.([A-Z]\w+)")
    assert {name for _, name in found} >= {"App", "RecordBatch", "WindowedAggregate"}
    expect_none(f"{place}: {name}" for place, name in found if name not in onceflow.__all__)


def test_manual_pages_and_sections_that_messages_refer_to_exist():
    found = {each for m in production() for each in re.findall(r"onceflow docs ([^'\s]+)", m.text)}
    assert found
    for reference in found:
        assert read_manual(reference)


def test_messages_do_not_cite_paths_that_an_installed_package_lacks():
    cited = re.compile(r"(?<![`/\w])(?:consensus/)?docs/[\w/-]+\.md|app/docs/[\w/-]+")
    expect_none(path for m in production() for path in cited.findall(m.text))
