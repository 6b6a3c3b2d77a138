"""Hints are written and read as in earlier releases: four blanks for each ASCII character."""

from __future__ import annotations

from random import Random

import pytest

from harness.sampling import seeds
from onceflow.serialization import stored_value

SPELLED = [bytes(b" \t\n\r"[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(128)]


def test_every_character_has_its_blanks():
    assert stored_value._encode_as_whitespace(bytes(range(128))) == b"".join(SPELLED)
    assert stored_value._decode_whitespace(b"".join(SPELLED) * 20) == bytes(range(128)) * 20


@pytest.mark.parametrize("seed", seeds(10, regular=1))
def test_other_whitespace_is_no_hint(seed):
    random = Random(seed)
    for _ in range(1000):
        blanks = bytes(random.choices(b" \t\n\r" * 4 + b"\v\f", k=random.randrange(13)))
        groups = [blanks[at : at + 4] for at in range(0, len(blanks), 4)]
        text = bytes(map(SPELLED.index, groups)) if {*groups} <= {*SPELLED} else b""
        assert stored_value._decode_whitespace(blanks) == text


def test_a_hint_can_name_a_class_whose_name_is_not_ascii():
    hint = ["model shop.Größe", None]
    assert stored_value.read_trailing_hint(b"{}" + stored_value.encode_hint(hint)) == hint
