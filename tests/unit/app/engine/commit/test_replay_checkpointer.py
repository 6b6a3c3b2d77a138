"""State history ends only when a module of the application changes."""

from __future__ import annotations

import importlib
import sys

import pytest

import onceflow
from onceflow.engine.commit.replay_checkpointer import hash_app_source

AGENT = """
import {}

async def add(stream):
    async for _ in stream:
        pass
"""
FILES = {
    "ourshop/__init__.py": "",
    "ourshop/rules.py": "",
    "ourshop/agents.py": AGENT.format("ourshop.rules, tariffs, theirs"),
    "tariffs.py": "",
    "not_loaded.py": "",
    ".venv/site-packages/theirs.py": "",
}


@pytest.fixture
def place(tmp_path, monkeypatch):
    """A directory with a package, a module beside it, and an environment with another one."""
    for name, text in FILES.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.syspath_prepend(str(tmp_path / ".venv/site-packages"))
    monkeypatch.syspath_prepend(str(tmp_path))
    yield tmp_path
    for name in [n for n in sys.modules if n.partition(".")[0] in {"ourshop", "tariffs", "theirs"}]:
        del sys.modules[name]


def changed_by(place, module):
    """The files whose change makes another program of an app with the agent of a module."""
    app = onceflow.App("noted")
    app.agent(app.topic("orders"))(importlib.import_module(module).add)
    found, before = set(), hash_app_source(app)
    for name in FILES:
        path = place / name
        text = path.read_text()
        path.write_text(text + "# changed\n")
        if hash_app_source(app) != before:
            found.add(name)
        path.write_text(text)
    assert hash_app_source(app) == before
    return found


def test_the_program_includes_agent_packages_and_their_sibling_modules(place):
    own = {"ourshop/__init__.py", "ourshop/rules.py", "ourshop/agents.py", "tariffs.py"}
    assert changed_by(place, "ourshop.agents") == own


def test_the_program_excludes_siblings_of_an_installed_application(place):
    (place / ".venv/site-packages/theirs.py").write_text(AGENT.format("tariffs"))
    assert changed_by(place, "theirs") == {".venv/site-packages/theirs.py"}
