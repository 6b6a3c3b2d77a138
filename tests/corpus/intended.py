"""The differences that the comparisons of the corpus are meant to find.

Any other difference is a break, and does not belong here.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Comparison(Enum):
    """The runs that a test compares."""

    OUTPUT = "output"
    """The whole input on the last release, and on the working tree."""
    UPGRADE = "upgrade"
    """The second half on the working tree: after a release, and in a whole run."""
    DOWNGRADE = "downgrade"
    """The second half on the last release: after the working tree, and in a whole run."""
    ROLLBACK = "rollback"
    """Like DOWNGRADE, but the application has begun on the last release."""


class Difference(NamedTuple):
    """An intended difference.

    Attributes:
        reason: For the last release, a quotation from the changelog's upgrade step or corrected
            result. For another one, why its first half leaves other state than the working tree's.
        releases: The releases with which it occurs.
        where: For each program, the names that `corpus.comparison.differences` gives it.
        comparisons: The comparisons in which it occurs.
    """

    reason: str
    releases: tuple[str, ...]
    where: dict[str, str]
    comparisons: tuple[Comparison, ...] = (Comparison.UPGRADE,)


def each(names, aspects, prefix=""):
    """The same aspects for several programs."""
    return dict.fromkeys((f"{prefix}{name}" for name in names), aspects)


OUTPUT, UPGRADE, DOWNGRADE, ROLLBACK = Comparison

INTENDED = [
    Difference(
        "Records in a late topic have [headers with their origin]",
        ("0.6.0",),
        each(("tumbling", "hopping", "session"), "late:headers", "closing_windows."),
        (OUTPUT,),
    ),
    Difference(
        "A late record was kept nowhere",
        ("0.6.0",),
        {"hopping_windows_with_an_offset": "shop-late:count"},
        (OUTPUT,),
    ),
    Difference(
        "An unknown argument of `App` or of an agent",
        ("0.6.0",),
        {"ignored_arguments": "results:value"},
        (OUTPUT,),
    ),
    Difference(
        "Behind `group_by()`, `deduplicate()` and key order, `event.message.topic` was an internal",
        ("0.6.0",),
        {
            "topic_pattern.group-by": (
                "orders.totals:value shop-add-pattern-user-repartition:headers"
            ),
            "group_by_over_listed_topics": "shop-count-east-west-user-repartition:headers",
        },
        (OUTPUT,),
    ),
    Difference(
        "Values were stored as plain JSON, which does not show their types.",
        ("0.1.0",),
        each(("untyped", "record"), "seen:value", "entries_in_json_form."),
    ),
    Difference(
        "Nothing shows in which type keys were stored behind group_by(), so the start is refused.",
        ("0.1.0",),
        each(("uuid", "optional"), "error", "count_behind_group_by."),
    ),
    Difference(
        "A datetime was stored without its zone.",
        ("0.1.0", "0.1.1", "0.1.2", "0.1.3"),
        {"entry.zoned-time": "seen:value"},
    ),
    Difference(
        "A program whose value_type has __json__ did not start.",
        ("0.1.3",),
        {"send.json-method": "error"},
    ),
    Difference(
        "Entries were stored without a state hint, so their constructor runs when they are read.",
        ("0.1.3",),
        each(
            ("record", "dataclass", "attrs", "msgspec", "pydantic"),
            "seen:value table-timers:value",
            "derived_fields.",
        ),
    ),
    Difference(
        "Entries were stored without a state hint. A join passes on and hashes the stored bytes.",
        ("0.1.3",),
        each(
            ("pydantic", "msgspec"),
            "shop-latest-rates-pairs:value table-latest-rates:value",
            "followed_entries.",
        ),
    ),
    Difference(
        "Keys were stored without their private fields. Lookups find them, but iteration fails.",
        ("0.1.3", "0.2.0"),
        {"count_by_ambiguous_key.private-field": "table-counts:count"},
    ),
    Difference(
        "Valid records were dead-lettered, so they are missing from the state.",
        ("0.2.0",),
        {
            **each(
                ("uuid", "date", "digits", "text-in-a-field"),
                "results:value table-counts:value",
                "count_by_ambiguous_key.",
            ),
            "windows_in_milliseconds": "results:value table-counts:count",
            "sum_in_an_array": "results:value table-weights:value",
        },
    ),
    Difference(
        "A worker exited at the first record if group_by() was applied to listed topics.",
        ("0.3.0",),
        {"group_by_over_listed_topics": "error"},
    ),
    Difference(
        "deduplicate() also stored ids for tombstones.",
        ("0.2.0",),
        {"reminders_for_empty_requests": "table-requests-deduplicate:count"},
    ),
]
