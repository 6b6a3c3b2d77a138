"""Reads the error of a worker whose two-phase sink has lost rows, as an operator would."""

from __future__ import annotations

import re


def affected_offsets(message: str) -> dict[tuple[str, int], range]:
    """Return the offsets that the message names, by topic and partition."""
    return {
        (topic, int(number)): range(int(first), int(last) + 1)
        for topic, number, first, last in re.findall(r"(\S+)\[(\d+)\] (\d+) to (\d+)", message)
    }
