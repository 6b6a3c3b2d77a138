"""The wrong results of releases, in which the working tree is meant to differ from them.

Any other difference is a break, and does not belong here.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from corpus.programs.keys import GROUP_KEYS


class Comparison(Enum):
    """The runs that a test compares."""

    OUTPUT = "output"
    """The whole input on a release, and on the working tree."""
    UPGRADE = "upgrade"
    """The second half on the working tree: after a release, and in a whole run."""
    DOWNGRADE = "downgrade"
    """The second half on the last release: after the working tree, and in a whole run."""
    ROLLBACK = "rollback"
    """Like DOWNGRADE, but the application has begun on the last release."""


class Difference(NamedTuple):
    """An intended difference.

    Attributes:
        wrong_result: The result that was wrong in the releases. CHANGELOG.md must name it too,
            or the page "Earlier releases" if it was fixed before 0.4.0.
        releases: The releases with which it occurs.
        where: For each program, the names that `corpus.comparison.differences` gives it.
        comparisons: The comparisons in which it occurs.
    """

    wrong_result: str
    releases: tuple[str, ...]
    where: dict[str, str]
    comparisons: tuple[Comparison, ...] = (Comparison.OUTPUT,)


def each(names, aspects, prefix=""):
    """The same aspects for several programs."""
    return dict.fromkeys((f"{prefix}{name}" for name in names), aspects)


OUTPUT, UPGRADE, DOWNGRADE, ROLLBACK = Comparison

_KEYS_AND_TEXTS = [f"count_by_ambiguous_key.{name}" for name in ("uuid", "date", "digits")]
_NEVER_COUNTED = ["count_by_ambiguous_key.text-in-a-field", "windows_in_milliseconds"]
_OTHER_COUNTS = "results:value shop-counts-changelog:value"

INTENDED = [
    Difference(
        "group_by() replaced the event time with the current time, so that records fell into the "
        "wrong windows.",
        ("0.1.0",),
        {
            "group_by_a_field": "add-orders-Order.user-repartition:timestamp",
            **each(
                GROUP_KEYS, "count-orders-group-repartition:timestamp", "count_behind_group_by."
            ),
        },
    ),
    Difference(
        "The results of table joins had the time of their task's newest input.",
        ("0.1.1", "0.1.2", "0.1.3", "0.2.0", "0.3.0", "0.4.0", "0.5.0"),
        {"table_join": "shop-open-orders-customers-answers:timestamp"},
    ),
    Difference(
        "A table returned a str for a Decimal, date, datetime or UUID that the program had "
        "stored, so that the key that was read was not equal to it.",
        ("0.1.0",),
        {
            "table_keys.scalars": "table-date:key table-datetime:key table-uuid:key",
            "table_keys.numbers": "table-decimal:key",
            "count_behind_group_by.json-decimal": "table-counts:key",
        },
    ),
    Difference(
        "Iterating a table without a key_type raised KeyDecodeError for keys that are bytes.",
        ("0.1.0",),
        {"count_by_input_key.untyped": "table-counts:count"},
    ),
    Difference(
        "Iterating a table raised KeyDecodeError for the valid keys of its key_type.",
        ("0.1.0", "0.1.1", "0.1.2"),
        {
            "table_keys.scalars": "table-new-type:count table-typed-uuid:count",
            "table_keys.classes": "table-dataclass:count table-named-tuple:count",
        },
    ),
    Difference(
        "A worker exited at the first record if group_by() was applied to listed topics.",
        ("0.3.0",),
        {"group_by_over_listed_topics": "error"},
        (OUTPUT, UPGRADE),
    ),
    Difference(
        "A datetime was stored without its zone, so that arithmetic across a clock change was off "
        "by an hour.",
        ("0.1.1", "0.1.2", "0.1.3"),
        {"entry.zoned-time": "seen:value table-last:value"},
    ),
    Difference(
        "A datetime was stored without its zone, which an upgrade cannot restore.",
        ("0.1.1", "0.1.2", "0.1.3"),
        {"entry.zoned-time": "seen:value"},
        (UPGRADE,),
    ),
    Difference(
        "A record was sent with a timestamp for which retention could delete it before the "
        "application had read it, so that it was missing from its window.",
        ("0.1.1", "0.1.2"),
        {"windows_behind_a_topic.beyond-retention": "checked:timestamp"},
    ),
    Difference(
        "A record was sent with the current time instead of the given timestamp, although that was "
        "within the topic's retention.",
        ("0.1.3",),
        {"windows_behind_a_topic.within-retention": "checked:timestamp checked:headers"},
    ),
    Difference(
        "A secret in a private field, which all earlier releases had left out, was published.",
        ("0.1.3",),
        {"send.private-field": "typed:value", "receive_model.private-field": "copies:value"},
    ),
    Difference(
        "A program whose value_type has __json__ did not start.",
        ("0.1.3",),
        {"send.json-method": "error"},
        (OUTPUT, UPGRADE),
    ),
    Difference(
        "Valid records were dead-lettered if the agent sent an object with __json__ in a dict.",
        ("0.1.3",),
        {"send.json-method-inside": "typed:count untyped:count named:count shop-dead-letter:count"},
    ),
    Difference(
        "Valid records were dead-lettered if the agent read an entry of a class as a mapping.",
        ("0.1.3",),
        {
            "sum_read_as_a_mapping": "results:count shop-dead-letter:count "
            "shop-totals-changelog:count table-totals:value"
        },
    ),
    Difference(
        "A field with a serialization alias was reset at each read, so that totals were too low.",
        ("0.1.3",),
        {
            "sum_in_a_model.pydantic-serialization-alias": "results:value "
            "shop-totals-changelog:value table-totals:value"
        },
    ),
    *(
        Difference(
            "Valid rows were dead-lettered because a computed field or an extra had no column.",
            ("0.2.0",),
            each(["computed", "extras"], aspects, "model_rows."),
            comparisons,
        )
        for aspects, comparisons in (
            ("sqlite:count shop-dead-letter:count", (OUTPUT,)),
            ("sqlite:count", (UPGRADE,)),
        )
    ),
    Difference(
        "A valid program did not start because of an argument that Faust ignores.",
        ("0.2.0",),
        {"ignored_arguments": "results:value"},
    ),
    Difference(
        "`onceflow topology -o json` gave the name of an internal class as the kind of a table.",
        ("0.2.0",),
        {"topology_as_json": "results:value"},
    ),
    Difference(
        "A callback's request to an agent that only reads was rejected, so its result was missing.",
        ("0.2.0",),
        {"callback_asks_own_agent": "replies-outside:count requests:count results:count"},
    ),
    Difference(
        "A valid value was dead-lettered if the application read it back as an unequal object.",
        ("0.2.0",),
        each(
            ("subclass", "rounding", "unvalidated-default", "array"),
            "own:count seen:count shop-dead-letter:count",
            "send_to_own_topic.",
        ),
    ),
    *(
        Difference(
            "A table entry with a NumPy array was dead-lettered.",
            ("0.2.0",),
            {"sum_in_an_array": aspects},
            comparisons,
        )
        for aspects, comparisons in (
            ("results:count shop-dead-letter:count shop-weights-changelog:count", (OUTPUT,)),
            ("results:value shop-weights-changelog:value table-weights:value", (UPGRADE,)),
            ("table-weights:count", (OUTPUT,)),
        )
    ),
    Difference(
        "A sliding window ran the __post_init__ of a Record again whenever it stored or loaded the "
        "value, so that the value depended on what was cached.",
        ("0.1.3",),
        {"derived_fields.record": "shop-sliding-changelog:value"},
        (OUTPUT, UPGRADE),
    ),
    *(
        Difference(
            "Records were dead-lettered if their key was the text of another key, or their window "
            "time was in milliseconds.",
            ("0.2.0",),
            each(names, aspects),
            comparisons,
        )
        for names, aspects, comparisons in (
            (
                _KEYS_AND_TEXTS + _NEVER_COUNTED,
                "results:count shop-counts-changelog:count shop-dead-letter:count",
                (OUTPUT,),
            ),
            (_KEYS_AND_TEXTS, "table-counts:value", (OUTPUT, UPGRADE)),
            (_KEYS_AND_TEXTS, _OTHER_COUNTS, (UPGRADE,)),
            (_NEVER_COUNTED, "table-counts:count", (OUTPUT,)),
            (_NEVER_COUNTED[:1], f"{_OTHER_COUNTS} table-counts:value", (UPGRADE,)),
            (_NEVER_COUNTED[1:], f"{_OTHER_COUNTS} table-counts:count", (UPGRADE,)),
        )
    ),
    Difference(
        "deduplicate() dropped a record that was far older than another with its id, because it "
        "stored only one time for each id.",
        ("0.2.0",),
        {
            f"deduplicate_{name}": f"shop-{table}-changelog:count table-{table}:count"
            for name, table in (
                ("by_record_key", "pass-on-deduplicate"),
                ("within_a_key", "pass-on-deduplicate"),
                ("across_keys.field", "ids-deduplicate"),
                ("across_keys.function", "ids-deduplicate"),
            )
        },
    ),
]
