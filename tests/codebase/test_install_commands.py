"""The commands that install onceflow, as the manual and the messages print them."""

from __future__ import annotations

import re
import tomllib
from urllib.parse import urlsplit

from packaging.requirements import Requirement

from codebase.sources import ROOT


def test_each_git_url_has_a_host_because_pip_23_2_requires_one():
    page = (ROOT / "app/docs/installation.md").read_text("utf-8")
    printed = re.findall(r"pip install '([^']*git\+[^']*)'", page)
    urls = [urlsplit(Requirement(each).url) for each in printed]
    assert {url.scheme for url in urls} == {"git+https", "git+file"}
    assert all(url.hostname and url.path.endswith("@COMMIT") for url in urls)


def test_printed_extras_exist_and_are_quoted_for_the_shell():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    files = [ROOT / "README.md", *ROOT.glob("app/docs/**/*.md"), *ROOT.glob("app/onceflow/**/*.py")]
    command = re.compile(r"pip install (.?)\S*?(?:onceflow|\.)\[([^]]*)]")
    found = [each for file in files for each in command.findall(file.read_text("utf-8"))]
    assert {quote for quote, _ in found} == {"'", '"'}
    extras = {name for _, names in found for name in names.split(",")}
    assert extras == project["optional-dependencies"].keys()
