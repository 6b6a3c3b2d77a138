"""Decides whether a topic name looks like a typo of another name.

Related topics have similar names on purpose: ``orders-v1`` and ``orders-v2``, ``sales-de`` and
``sales-dk``, ``prices`` and ``priced``. So numbers, short words and participles are no typos.
"""

from __future__ import annotations

import re
from typing import Final

_WORDS: Final = re.compile(r"[a-z]+|\d+")
_WORD_LETTERS_MIN: Final = 5


def is_misspelling(name: str, other: str) -> bool:
    """Return whether two names differ only in case, in separators, or by a slip in one word."""
    words, other_words = _WORDS.findall(name.lower()), _WORDS.findall(other.lower())
    if len(words) != len(other_words):
        return "".join(words) == "".join(other_words) and "".join(words).isalpha()
    differing = [pair for pair in zip(words, other_words, strict=True) if pair[0] != pair[1]]
    if not differing:
        return name != other
    return len(differing) == 1 and _is_slip(*differing[0])


def is_evident_misspelling(name: str, other: str) -> bool:
    """Return whether a name looks like a typo, although one program declares both names.

    Such a program probably means two topics by ``order`` and ``orders``, or by ``parsed`` and
    ``parser``. So the names must have the same letters, or one must lack a letter inside a word.
    """
    if not is_misspelling(name, other):
        return False
    name, other = name.lower(), other.lower()
    if {*filter(str.isalpha, name)} == {*filter(str.isalpha, other)}:
        return True
    pairs = zip(_WORDS.findall(name), _WORDS.findall(other), strict=True)
    return any(len(a) != len(b) and (a[0], a[-1]) == (b[0], b[-1]) for a, b in pairs)


def _is_slip(word: str, other: str) -> bool:
    """Return whether one letter was added, left out, replaced, or swapped with the next."""
    if word.isdigit() or max(len(word), len(other)) < _WORD_LETTERS_MIN:
        return False
    start = next(n for n in range(len(word) + 1) if word[n : n + 1] != other[n : n + 1])
    rest, other_rest = word[start:], other[start:]
    if "d" in (rest, other_rest) and word[:start].endswith("e"):
        return False
    is_swapped = rest[1::-1] + rest[2:] == other_rest
    return is_swapped or rest[1:] in (other_rest, other_rest[1:]) or rest == other_rest[1:]
