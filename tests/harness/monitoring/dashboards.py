"""Parses the committed dashboards and rules into their queries and the metrics that these use."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import NamedTuple

DOCKER = Path(__file__).parents[3] / "docker"
DASHBOARDS = sorted((DOCKER / "grafana" / "dashboards").glob("*.json"))
RULE_FILES = [DOCKER / "prometheus" / "rules.yml", DOCKER / "prometheus" / "alerts.yml"]
TEST_FILES = sorted((DOCKER / "prometheus").glob("*_test.yml"))

_NAMED = re.compile(
    r"\b(?:(?:onceflow|rdkafka|process)_\w+|(?:app|cluster|app_outcome):\w+:\w+|ALERTS|up)\b"
    r"(?:\{[^}]*\})?"
)
_RULE = re.compile(r"^ +- (record|alert): (\S+)\n(.*?)(?=^ +- |\Z)", re.MULTILINE | re.DOTALL)
_EXPR = re.compile(r"^ +expr: (?:>-\n((?: {10,}.*\n)+)|(.*)\n)", re.MULTILINE)


class Query(NamedTuple):
    """One query of a panel."""

    dashboard: str
    panel: str
    expr: str

    def filled(self, values):
        """The query with Grafana's variables replaced."""
        return re.sub(r"\$(\w+)", lambda found: values[found[1]], self.expr)


class Rule(NamedTuple):
    """A recording rule or an alert, with the YAML text below its name."""

    kind: str
    name: str
    expr: str
    text: str


def load_dashboards():
    return [json.loads(path.read_text("utf-8")) for path in DASHBOARDS]


def panels(board):
    return [panel for panel in board["panels"] if panel["type"] != "row"]


def queries():
    return [
        Query(board["title"], panel["title"], target["expr"])
        for board in load_dashboards()
        for panel in panels(board)
        for target in panel["targets"]
    ]


def rules(text=None):
    """All rules of both files, or of a text."""
    texts = [path.read_text("utf-8") for path in RULE_FILES] if text is None else [text]
    found = []
    for each in texts:
        for kind, name, body in _RULE.findall(re.sub(r"^ *#.*\n", "", each, flags=re.MULTILINE)):
            folded, plain = _EXPR.search(body).groups()
            found.append(Rule(kind, name, " ".join((folded or plain).split()), body))
    return found


def selectors(expr):
    """Return the selectors of a query: metric names with their label matchers."""
    return _NAMED.findall(expr)


def names(expr):
    """Names of the metrics in a query."""
    return {each.partition("{")[0] for each in selectors(expr)}
