"""Every program in the README and the manual runs unmodified, up to its first commit.

`test_readme_programs` and other modules test how some of them process records.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from onceflow.testing import TopologyDriver

ROOT = Path(__file__).parents[2]
GUIDES = ROOT / "app" / "docs"
DOCUMENTS = {
    "README": ROOT / "README.md",
    "CHANGELOG": ROOT / "CHANGELOG.md",
    **{
        "-".join(("docs", *page.relative_to(GUIDES).with_suffix("").parts)): page
        for page in sorted(GUIDES.rglob("*.md"))
    },
}
BLOCK = re.compile(r"```python\n(.*?)```", re.DOTALL)
FILE_BLOCK = re.compile(r"```\w+\n# (\S+\.(?:py|ini))\n(.*?)```", re.DOTALL)
LAYOUT_GUIDE = GUIDES / "project-layout.md"
"""Its blocks are the files of one project."""
MODELS_TUTORIAL = GUIDES / "tutorial-models.md"
"""It needs a model, and `test_tutorial_models` runs it."""
ORM_GUIDE = GUIDES / "django-sqlalchemy.md"
"""It needs a project and a database, and `test_orm_guide` runs it."""
REGISTRY = re.compile(r'schema_registry="http[^"]*"')
UPGRADE = re.compile(r'(onceflow\.App\([^)]*?)(?:after|upgrade_from)="[^"]*"')
"""The new version of a blue/green upgrade, which runs here without its old version."""


def programs(document: Path) -> list[str]:
    """The blocks of a document; those that go on with an earlier one are a part of it."""
    found: list[str] = []
    for block in BLOCK.findall(document.read_text("utf-8")):
        if not found or "onceflow.App(" in block:
            found.append(block)
        else:
            found[-1] += f"\n\n{block}"
    return found


PROGRAMS = {
    f"{name}-{number}": program
    for name, document in DOCUMENTS.items()
    if document not in {LAYOUT_GUIDE, MODELS_TUTORIAL, ORM_GUIDE}
    for number, program in enumerate(programs(document))
}


@pytest.mark.parametrize("name", PROGRAMS)
async def test_a_program_of_the_guides_runs(name, tmp_path, monkeypatch):
    module = ModuleType(f"guide_{name.replace('-', '_')}")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    registry = 'schema_registry="mock://tests", schema_registration="allow"'
    program = UPGRADE.sub(r"\1after=None", REGISTRY.sub(registry, PROGRAMS[name]))
    source = tmp_path / f"{module.__name__}.py"  # deduplicate() is found in the source file.
    source.write_text(program, "utf-8")
    module.__file__ = str(source)
    exec(compile(program, source, "exec"), vars(module))
    if hasattr(module, "app"):
        async with TopologyDriver(module.app, tmp_path) as driver:
            await driver.settle()


def test_the_project_of_the_layout_guide_passes_its_tests(tmp_path):
    files = FILE_BLOCK.findall(LAYOUT_GUIDE.read_text("utf-8"))
    for name, text in [("shop/__init__.py", ""), *files]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp", tmp_path / "data"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_a_code_block_without_an_app_extends_the_previous_program(tmp_path):
    guide = tmp_path / "guide.md"
    block = "```python\n{}\n```\n"
    guide.write_text(
        "".join(map(block.format, ("a = onceflow.App()", "a.run()", "b = onceflow.App()")))
    )
    first, second = programs(guide)
    assert "a.run()" in first
    assert "b = " in second
