"""A worker accepts every ``ONCEFLOW_*`` variable that the project uses or documents."""

from __future__ import annotations

import re

from codebase.sources import ROOT, expect_none, production
from onceflow.errors import ConfigError
from onceflow.settings import Settings

VARIABLE = re.compile(r"\bONCEFLOW_[A-Z0-9_]*[A-Z0-9]\b")
PAGES_ON_FORMER_NAMES = {"upgrading.md", "earlier-releases.md"}


def is_rejected(variable: str) -> bool:
    try:
        Settings.load({}, {variable: "tcp://10.0.0.1:9464"})
    except ConfigError as error:
        return "There is no setting" in str(error)
    return False


def test_no_variable_of_the_project_is_rejected():
    files = [ROOT / "Makefile", ROOT / "README.md", *(ROOT / "docker").rglob("*")]
    for folder in ("app", "consensus", "examples"):
        files += (ROOT / folder).rglob("*.md")
    files += (ROOT / "examples").rglob("*.py")
    texts = [module.text for module in production()] + [
        path.read_text("utf-8")
        for path in files
        if path.is_file() and path.name not in PAGES_ON_FORMER_NAMES
    ]
    variables = {name for text in texts for name in VARIABLE.findall(text)}
    assert "ONCEFLOW_DEMO_BROKER" in variables
    assert is_rejected("ONCEFLOW_DEMO_BROKERS")
    expect_none(filter(is_rejected, variables))
