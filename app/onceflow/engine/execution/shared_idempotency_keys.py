"""Notices that two agents have received the same idempotency key."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Final

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.source_lines import find_calling_line

_SAMPLED_KEYS_MAX: Final = 1_000
"""How many keys of a topic are remembered, which takes about 100 kB."""

_KEYS_PER_SAMPLE: Final = 100_000
"""After so many keys, a new sample begins. One agent may be that far ahead of another."""


class IdempotencyKeySampler:
    """Remembers which agent has received some keys of each topic, and looks up all other keys."""

    def __init__(self, diagnostics: DiagnosticReporter) -> None:
        self._diagnostics = diagnostics
        self._samples = defaultdict[str, dict[str, str]](dict)
        self._issued = Counter[str]()

    def check_key(self, topic: str, agent: str, key: str) -> None:
        """Report a key that another agent has too. Callbacks and tasks have no ``agent``."""
        if not agent:
            return
        sample = self._samples[topic]
        self._issued[topic] += 1
        if self._issued[topic] % _KEYS_PER_SAMPLE == 0:
            sample.clear()
        if len(sample) < _SAMPLED_KEYS_MAX:
            sample.setdefault(key, agent)
        other = sample.get(key, agent)
        if other != agent and self._diagnostics.is_wanted(
            DiagnosticKind.IDEMPOTENCY_KEY_SHARED, topic
        ):
            self._diagnostics.report(
                DiagnosticKind.IDEMPOTENCY_KEY_SHARED,
                topic=topic,
                code=find_calling_line(),
                meaning=f"{' and '.join(sorted([agent, other]))} got the same idempotency key. A "
                "service that both call would ignore the second call as a repetition",
            )
