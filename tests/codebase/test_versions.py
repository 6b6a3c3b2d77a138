"""Releases are named by version, and the package, the changelog and the manual agree on it."""

from __future__ import annotations

import re
import subprocess
import tomllib

import pytest

from codebase.sources import ROOT, expect_none
from corpus.catalogue import RELEASES
from harness.releases.checkouts import PATHS
from harness.releases.versions import CHANGELOG, COMMITS, RELEASE_ROW
from onceflow.engine.metadata.stored_facts import CURRENT_RELEASE
from onceflow.settings import Settings

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def test_the_commits_of_releases_appear_only_in_their_table():
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout, so the tracked files are unknown")
    hashes = "|".join(commit[:7] for commit in COMMITS.values())
    command = ["git", "grep", "-IE", "--no-line-number", "--no-color", hashes]
    lines = subprocess.check_output(command, cwd=ROOT, encoding="utf-8").splitlines()
    expect_none(each for each in lines if not RELEASE_ROW.match(each.removeprefix("CHANGELOG.md:")))


def test_the_changelog_has_a_section_for_each_release_and_for_this_version():
    sections = re.findall(r"^## ([\d.]+)$", CHANGELOG.read_text("utf-8"), re.MULTILINE)
    assert sections == list(dict.fromkeys([PROJECT["version"], *reversed(COMMITS)]))


def test_workers_store_this_version():
    assert PROJECT["version"] == CURRENT_RELEASE


def test_the_compatibility_setting_accepts_this_version():
    assert Settings.load({"compatibility": CURRENT_RELEASE}, {}).compatibility == CURRENT_RELEASE


def test_the_first_change_after_a_release_opens_the_next_version():
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout, so the released code is unknown")
    *_, (release, commit) = COMMITS.items()
    command = ["git", "diff", "--name-only", commit, "--", *PATHS]
    changed = subprocess.check_output(command, cwd=ROOT, encoding="utf-8").split()
    assert (PROJECT["version"] != release) == bool(changed), changed


def test_the_corpus_runs_every_release():
    assert tuple(COMMITS) == RELEASES


@pytest.mark.parametrize(
    ("path", "prefix"),
    [
        ("README.md", "Status: version "),
        ("app/docs/installation.md", "--version\nonceflow "),
        ("app/docs/quick-start.md", "--version\nonceflow "),
        ("docker/kubernetes/group.yaml", "/onceflow:"),
    ],
)
def test_a_document_shows_this_version(path, prefix):
    assert prefix + PROJECT["version"] in (ROOT / path).read_text("utf-8")
