"""The page on Faust's settings lists what the adapter does with each of them."""

from __future__ import annotations

import re

import faust

from codebase.sources import ROOT
from onceflow.engine.adapter.faust_settings import (
    CLASS_SETTINGS,
    IGNORED_SETTINGS,
    TRANSLATIONS,
    USED_BY_FAUST,
)


def rows(heading: str) -> dict[str, str]:
    """The second cell of a section's table, by each setting that the first cell names."""
    page = (ROOT / "app" / "docs" / "faust-settings.md").read_text("utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (.*?) \| (.*) \|$", section, re.MULTILINE)
    return {name: second for first, second in cells for name in re.findall(r"`(\w+)`", first)}


def test_translated_settings_are_listed_with_their_targets():
    listed = {name: cell.split("`")[1] for name, cell in rows("Translated settings").items()}
    assert listed == {name: to.name for name, to in TRANSLATIONS.items()}


def test_settings_without_effect_are_listed():
    assert rows("Settings without effect").keys() == IGNORED_SETTINGS.keys()


def test_other_settings_that_the_adapter_knows_are_listed():
    assert rows("Settings that keep their meaning").keys() >= USED_BY_FAUST
    assert rows("Unsupported settings").keys() >= set(CLASS_SETTINGS)


def test_every_setting_of_the_installed_faust_is_listed():
    listed = {*rows("Settings that keep their meaning"), *rows("Unsupported settings")}
    assert not faust.Settings.SETTINGS.keys() - listed.union(TRANSLATIONS, IGNORED_SETTINGS)
