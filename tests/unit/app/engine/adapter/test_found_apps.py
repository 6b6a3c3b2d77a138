"""An application is found by its file or module name, or the error gives the cause."""

from __future__ import annotations

import codecs
import re
import sys

import pytest

from onceflow.engine.adapter.worker import import_app
from onceflow.errors import ConfigError, OnceflowError

SHOP = 'import faust\napp = faust.App("found", broker="onceflow://localhost:1")\ntable = {}\n'

IN_MODULES = {
    "found_import": "import found_nowhere",
    "found_attribute": "return onceflow.Application('x')",
    "found_key": "return {}['shop']",
    "found_name": "return shop",
    "found_argument": "return onceflow.App('x', broker='redis://localhost')",
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder with programs, which is the working directory."""
    monkeypatch.chdir(tmp_path)
    for name in ("found_shop", "found-shop"):
        (tmp_path / f"{name}.py").write_text(SHOP)
    (tmp_path / "found_marked.py").write_bytes(codecs.BOM_UTF8 + SHOP.encode())
    (tmp_path / "found_wide.py").write_text(SHOP, "utf-16-le")
    (tmp_path / "found_latin.py").write_text(SHOP + "owner = 'Zoë'\n", "latin-1")
    (tmp_path / "found_wrong.py").write_text("app = (\n")
    for name, line in IN_MODULES.items():
        text = f"import onceflow\n\ndef make():\n    {line}\n\napp = make()\n"
        (tmp_path / f"{name}.py").write_text(text)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("found")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    "path", ["found_shop:app", "found_shop", "found_shop:", "found-shop:app", "found_marked:app"]
)
def test_an_application_is_found_by_its_file(folder, path):
    assert import_app(path).conf.id == "found"


@pytest.mark.parametrize(
    ("path", "why"),
    [
        ("found_shop.py", "such as found_shop:app"),
        ("./found_shop.py:app", "such as found_shop:app"),
        ("shop/main.py:web", "such as shop.main:web"),
        ("", "such as module:app"),
        (":app", "such as module:app"),
        ("..found_shop:app", "such as found_shop:app"),
        ("found_absent:app", "No module named 'found_absent'"),
        ("found_shop:other", "has no attribute 'other'"),
        ("found_shop:table", "type dict; applications in that module: app"),
        ("found_wide:app", "not encoded as UTF-8"),
        ("found_latin:app", "codec can't decode|Non-UTF-8 code"),
        ("found_wrong:app", r"found_wrong.py, line 1: '\(' was never closed: app = \("),
    ],
)
def test_a_target_that_is_not_an_application_exits_with_code_2_and_the_cause(folder, path, why):
    with pytest.raises(ConfigError, match=why) as refused:
        import_app(path)
    assert refused.value.exit_code == 2


@pytest.mark.parametrize("name", IN_MODULES)
def test_an_error_in_the_module_shows_a_traceback_without_onceflow_frames(folder, name):
    with pytest.raises(ConfigError) as refused:
        import_app(f"{name}:app")
    places = re.findall(r'File "(.*)", line (\d+), in .*\n +(.*)', str(refused.value))
    file = str(folder / f"{name}.py")
    assert places == [(file, "6", "app = make()"), (file, "4", IN_MODULES[name])]


def test_a_transient_import_error_exits_with_code_1_so_a_supervisor_restarts(folder):
    (folder / "found_asking.py").write_text("raise ConnectionError('the database is away')\n")
    with pytest.raises(OnceflowError, match="ConnectionError: the database is away") as raised:
        import_app("found_asking:app")
    assert raised.value.exit_code == 1
