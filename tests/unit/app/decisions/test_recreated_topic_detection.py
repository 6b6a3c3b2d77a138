"""Whether an application's topics are unchanged since it last ran."""

from __future__ import annotations

import pytest

from onceflow.decisions.recreated_topic_detection import (
    RecordedTopicIdentity,
    find_unsafe_topic_change,
)
from onceflow.decisions.rescale_plan import RescaledTopic

LEFT = {"log": RecordedTopicIdentity("id-1", 2), "orders": RecordedTopicIdentity("id-2", 2)}
GROWN = RescaledTopic("id-1", 2, 4, 2)


def look(grown=None, known=LEFT, **found):
    """What is said of topics that are found otherwise."""
    return find_unsafe_topic_change("shop", known, {**LEFT, **found}, {"log"}, grown or {})


@pytest.mark.parametrize(
    ("found", "advised"),
    [
        (
            {"orders": RecordedTopicIdentity("id-3", 2)},
            "The topic orders was deleted and recreated",
        ),
        ({"log": RecordedTopicIdentity("id-3", 2)}, "The topic log was deleted and recreated"),
        ({"log": RecordedTopicIdentity("id-1", 4)}, "onceflow rescale MODULE:APP log=4 --execute"),
        ({"log": RecordedTopicIdentity("id-1", 3)}, "log=3 --execute"),
    ],
)
def test_a_changed_topic_is_reported_with_a_remedy(found, advised):
    error = look(**found)
    assert (error.exit_code, advised in str(error)) == (4, True)


def test_new_topics_more_input_and_rescaled_partitions_are_accepted():
    assert look() is None
    assert look(known={}) is None
    assert look(orders=RecordedTopicIdentity("id-2", 4)) is None
    assert look({"log": GROWN}, log=RecordedTopicIdentity("id-1", 4)) is None
    assert look({"log": GROWN}, log=RecordedTopicIdentity("id-1", 8)) is not None
