"""Catalogues, dashboards, rules and runbook name the same: nothing undocumented, nothing dead.

That the queries return something is the business of ``tests/integration/test_dashboards.py``.
"""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from codebase.sources import ROOT, expect_none
from harness.monitoring.dashboards import (
    DASHBOARDS,
    RULE_FILES,
    TEST_FILES,
    load_dashboards,
    names,
    panels,
    queries,
    rules,
    selectors,
)
from onceflow.observe.metric_definitions import (
    AUDIT_CATALOGUE,
    CATALOGUE,
    EXIT_CATALOGUE,
    MEMBER_CATALOGUE,
    MetricKind,
)
from onceflow.observe.rdkafka_metrics import STATISTICS_CATALOGUE

CATALOGUES = (CATALOGUE, AUDIT_CATALOGUE, EXIT_CATALOGUE, MEMBER_CATALOGUE, STATISTICS_CATALOGUE)
SPECS = {spec.name: spec for catalogue in CATALOGUES for spec in catalogue}
RECORDED = {rule.name for rule in rules() if rule.kind == "record"}
ALERTS = [rule for rule in rules() if rule.kind == "alert"]

FOREIGN = {
    "up": "Prometheus: whether a target answers",
    "ALERTS": "Prometheus: its own alerts",
    "process_cpu_seconds_total": "the client library, of any process",
    "process_max_fds": "the client library",
    "process_open_fds": "the client library",
    "process_resident_memory_bytes": "the client library",
    "process_start_time_seconds": "the client library",
    "process_virtual_memory_bytes": "the client library",
}
"""Names that others measure."""

UNUSED = {
    "rdkafka_eos_producer_id": "an identity for comparing with Kafka's own tools, not a course",
}
"""Metrics that no dashboard and no rule shows, each with its reason."""

JOINED = {"job", "instance", "app", "cluster", "le", "alertname", "alertstate"}
"""Labels that come from scraping, from joins, or are a histogram's."""

OUTCOMES = ("fires", "is silent")


def base(name: str) -> str:
    """The catalogue's name of a series: a histogram has three."""
    return name if name in SPECS else re.sub(r"_(bucket|sum|count)$", "", name)


def expressions() -> list[str]:
    return [*(query.expr for query in queries()), *(rule.expr for rule in rules())]


def unknown(expr: str) -> set[str]:
    """Names in a query that nobody measures or records."""
    known = {*SPECS, *RECORDED, *FOREIGN}
    return {name for name in names(expr) if base(name) not in known}


def strange_labels(expr: str) -> set[str]:
    """Matchers by a label that the metric has not."""
    found = set()
    for selector in selectors(expr):
        name, _, matchers = selector.partition("{")
        spec = SPECS.get(base(name))
        if spec is not None:
            labels = set(re.findall(r"(\w+)\s*[=!]", re.sub(r'"[^"]*"', '""', matchers)))
            found |= {f"{name}: {label}" for label in labels - JOINED - set(spec.labels)}
    return found


def test_every_metric_in_a_dashboard_or_a_rule_exists():
    expect_none(set().union(*map(unknown, expressions())))


def test_every_matcher_is_by_a_label_that_the_metric_has():
    expect_none(set().union(*map(strange_labels, expressions())))


def test_a_name_and_a_label_that_do_not_exist_are_recognised():
    assert unknown("rate(onceflow_recrods_total[1m]) + up") == {"onceflow_recrods_total"}
    assert strange_labels('onceflow_tasks{stat="running", instance="a:1"}') == {
        "onceflow_tasks: stat"
    }


def test_buckets_are_queried_only_for_histograms():
    used = set().union(*map(names, expressions()))
    expect_none(
        name
        for name in used - set(SPECS)
        if base(name) in SPECS and SPECS[base(name)].kind is not MetricKind.HISTOGRAM
    )


def test_every_metric_is_shown_or_excused():
    used = {base(name) for expr in expressions() for name in names(expr)}
    expect_none(set(SPECS) - used - set(UNUSED))
    expect_none(name for name in UNUSED if name in used or name not in SPECS)
    expect_none(name for name in FOREIGN if name not in used)


def test_every_recorded_series_is_used():
    used = {name for query in queries() for name in names(query.expr)}
    used |= {name for rule in rules() for name in names(rule.expr)}
    expect_none(RECORDED - used)


def test_alerts_in_dashboards_exist():
    alerts = {rule.name for rule in ALERTS}
    lists = [found for expr in expressions() for found in re.findall(r"Onceflow\(([^)]*)\)", expr)]
    assert lists
    expect_none({f"Onceflow{each}" for found in lists for each in found.split("|")} - alerts)


def test_every_alert_says_why_and_how_bad_it_is():
    text = RULE_FILES[1].read_text("utf-8")
    for rule in ALERTS:
        assert re.search(rf"^ +# .*\n +- alert: {rule.name}\n", text, re.MULTILINE), rule.name
        assert re.search(r"severity: (critical|warning)\b", rule.text), rule.name
        assert f"runbook_url: app/docs/alerts.md#{rule.name.lower()}\n" in rule.text, rule.name
        assert "summary: " in rule.text, rule.name


def test_every_alert_has_a_section_of_the_runbook_and_none_is_left_over():
    guide = (ROOT / "app" / "docs" / "alerts.md").read_text("utf-8")
    sections = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", guide, re.MULTILINE | re.DOTALL))
    assert list(sections) == [rule.name for rule in ALERTS]
    for rule in ALERTS:
        section = sections[rule.name]
        bold = re.findall(r"^- \*\*([^*]+):\*\*", section, re.MULTILINE)
        assert bold == ["Severity", "Fires when", "Data", "Diagnose", "Fix"], rule.name
        assert not section.lstrip().startswith("-"), f"{rule.name} does not say what it means"
        severity = re.search(r"severity: (\w+)", rule.text)[1]
        assert f"**Severity:** `{severity}`" in section, rule.name


def test_every_alert_has_a_case_in_which_it_fires_and_one_in_which_it_is_silent():
    text = "".join(path.read_text("utf-8") for path in TEST_FILES)
    cases = re.findall(r'- name: "(\w+) (fires|is silent): ', text)
    assert len(cases) == len(set(cases))
    assert set(cases) == {(rule.name, outcome) for rule in ALERTS for outcome in OUTCOMES}


def test_every_recording_rule_has_a_case():
    text = "".join(path.read_text("utf-8") for path in TEST_FILES)
    tested = set(re.findall(r"- expr: ([\w:]+)$", text, re.MULTILINE))
    expect_none(RECORDED - tested)


def test_dashboards_are_consistent():
    assert len(DASHBOARDS) == 5
    for board in load_dashboards():
        where = board["title"]
        assert board["uid"].startswith("onceflow-"), where
        assert board["schemaVersion"] >= 36, where
        assert board["id"] is None, where
        assert "onceflow" in board["tags"], where
        assert board["description"], where
        variables = [each["name"] for each in board["templating"]["list"]]
        assert variables[0] == "datasource", where
        assert {"app", "worker"} <= set(variables) or {"cluster", "member"} <= set(variables)
        used = {name for q in queries() for name in re.findall(r"\$(\w+)", q.expr)}
        assert used <= {"app", "worker", "cluster", "member", "__rate_interval"}
    uids = [board["uid"] for board in load_dashboards()]
    assert len(set(uids)) == len(uids)


def test_every_panel_says_what_it_shows_in_which_unit():
    for board in load_dashboards():
        ids = [panel["id"] for panel in board["panels"]]
        assert len(set(ids)) == len(ids)
        for panel in panels(board):
            where = f"{board['title']}: {panel['title']}"
            assert panel["description"].endswith("."), where
            defaults = panel["fieldConfig"]["defaults"]
            assert defaults["unit"], where
            assert defaults["thresholds"]["steps"], where
            assert panel["datasource"]["uid"] == "${datasource}", where
            assert all(each["datasource"] == panel["datasource"] for each in panel["targets"])


def test_panels_do_not_overlap():
    for board in load_dashboards():
        taken: set[tuple[int, int]] = set()
        for panel in board["panels"]:
            at = panel["gridPos"]
            assert at["x"] + at["w"] <= 24, panel["title"]
            cells = {
                (x, y)
                for x in range(at["x"], at["x"] + at["w"])
                for y in range(at["y"], at["y"] + at["h"])
            }
            assert not cells & taken, f"{board['title']}: {panel['title']}"
            taken |= cells


def promtool(programs, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(programs / "promtool"), *arguments],
        env={**os.environ, "GOGC": "400"},  # Go collects garbage less often, which saves CPU time
        capture_output=True,
        text=True,
        check=False,
    )


def test_prometheus_reads_the_rules(prometheus_programs):
    done = promtool(prometheus_programs, "check", "rules", *map(str, RULE_FILES))
    assert done.returncode == 0, done.stdout + done.stderr
    found = sum(map(int, re.findall(r"SUCCESS: (\d+) rules found", done.stdout)))
    assert found == len(rules())


def test_prometheus_reads_the_configuration_of_the_guide(prometheus_programs, tmp_path):
    guide = (ROOT / "app" / "docs" / "metrics.md").read_text("utf-8")
    (text,) = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "prometheus.yml").write_text(text)
    arguments = ("check", "config", "--syntax-only", str(tmp_path / "prometheus.yml"))
    done = promtool(prometheus_programs, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("path", TEST_FILES, ids=lambda path: path.name)
def test_rules_do_in_prometheus_what_their_cases_say(prometheus_programs, path):
    done = promtool(prometheus_programs, "test", "rules", str(path))
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_case_that_is_wrong_is_noticed(prometheus_programs, tmp_path):
    for each in RULE_FILES:
        (tmp_path / each.name).write_text(each.read_text("utf-8"))
    path = next(path for path in TEST_FILES if path.name == "alerts_test.yml")
    first_two = "  - name:".join(path.read_text("utf-8").split("  - name:")[:3])
    assert "exp_alerts: []" in first_two
    wrong = first_two.replace("exp_alerts: []", "exp_alerts: [{exp_labels: {}}]")
    (tmp_path / "wrong_test.yml").write_text(wrong)
    done = promtool(prometheus_programs, "test", "rules", str(tmp_path / "wrong_test.yml"))
    assert done.returncode != 0
