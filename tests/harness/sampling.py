"""Sizes of randomized tests: ``make test`` runs a sample, and ``make long`` the full number."""

from __future__ import annotations

import pytest
from hypothesis import settings

FULL_EXAMPLES = 100
"""Hypothesis's default number of examples for a test."""

SAMPLE_EXAMPLES = 33
"""The default in ``make test``, whose fixed seed generates the same examples in every run."""


def examples(full: int) -> int:
    """Scale a test's own ``max_examples`` as the current run scales the default."""
    return max(1, full * settings.default.max_examples // FULL_EXAMPLES)


def seeds(full: int, *, regular: int) -> list[object]:
    """Return ``full`` seeds as test parameters; all but the first ``regular`` are marked long."""
    long = (pytest.param(seed, marks=pytest.mark.long) for seed in range(regular, full))
    return [*range(regular), *long]
