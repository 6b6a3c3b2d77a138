"""No part of the public surface of the last release is removed or changed unnoticed."""

from __future__ import annotations

import fnmatch
import json
import re
from itertools import chain
from typing import TYPE_CHECKING

from codebase.intended_breaks import ANNOUNCED, INTERNAL
from codebase.sources import ROOT, expect_none
from codebase.surface import KEPT, Surface, surface, written
from harness.releases.versions import CHANGELOG, COMMITS

if TYPE_CHECKING:
    from collections.abc import Iterator


def names(parts: list[str]) -> list[str]:
    return [part.partition("=")[0] for part in parts]


def places(parts: list[str]) -> list[str]:
    """The parameters that may be given without their names."""
    end = next((n for n, part in enumerate(parts) if part.startswith("*")), len(parts))
    return names(parts[:end])


def breaking_changes(former: list[str], present: list[str]) -> Iterator[str]:
    """Yield the changes to the parameters that would break an existing call."""
    for part in former:
        is_optional_now = "=" not in part and part in names(present)
        if part != "*" and part not in present and not is_optional_now:
            yield part
    for part in present:
        if "=" not in part and not part.startswith("*") and part not in names(former):
            yield f"{part} is required"
    for number, name in enumerate(places(former)):
        if name in names(present) and name not in places(present)[number : number + 1]:
            yield f"{name} has another place"


def differences(former: Surface, present: Surface) -> Iterator[str]:
    yield from set(former["facts"]) - set(present["facts"])
    for name, parts in former["calls"].items():
        if name in present["calls"]:
            yield from (
                f"{name}({found})" for found in breaking_changes(parts, present["calls"][name])
            )
        else:
            yield f"{name}()"


def test_what_the_last_release_offered_is_there_or_is_an_intended_break():
    found = {*differences(json.loads(KEPT.read_text("utf-8")), surface())}
    intended = {each: fnmatch.filter(found, each) for each in chain(INTERNAL, *ANNOUNCED.values())}
    unlisted = found.difference(*intended.values())
    expect_none([*unlisted, *(f"unused: {each}" for each in intended if not intended[each])])


def test_users_are_told_of_every_intended_break():
    newest = re.split(r"^## [\d.]+$", CHANGELOG.read_text("utf-8"), flags=re.MULTILINE)[1]
    told = newest + (ROOT / "app" / "docs" / "upgrading.md").read_text("utf-8")
    expect_none(name for name in ANNOUNCED if not re.search(rf"`(\w+\.)*{name}\b", told))


def test_the_kept_surface_is_that_of_the_last_release():
    *_, release = COMMITS
    assert json.loads(KEPT.read_text("utf-8"))["release"] == release


def test_changes_that_break_programs_are_recognised():
    def calls(*parts: str) -> Surface:
        return {"calls": {"f": list(parts)}, "facts": []}

    def found(former: Surface, present: Surface) -> list[str]:
        return list(differences(former, present))

    former = calls("a", "b=1", "*", "c=2")
    assert not found(former, calls("a=0", "b=1", "c=2", "d=3", "*", "e=4"))
    assert found(former, calls("a", "b=5", "*")) == ["f(b=1)", "f(c=2)"]
    assert found(former, calls("b=1", "a", "*", "c=2", "d")) == [
        *("f(d is required)", "f(a has another place)", "f(b has another place)"),
    ]
    assert found(former, calls("a", "*", "b=1", "c=2")) == ["f(b has another place)"]
    assert found(former, {"calls": {}, "facts": []}) == ["f()"]
    assert found({"calls": {}, "facts": ["make test"]}, former) == ["make test"]


def test_the_written_surface_reads_as_it_was():
    sample: Surface = {"calls": {"f": ["a", "b='\"'"], "g": []}, "facts": ["x", "y"]}
    assert json.loads(written(sample, "1.2.3")) == {"release": "1.2.3", **sample}
