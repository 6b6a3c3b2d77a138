"""Whether an application finds its topics as it has left them."""

from __future__ import annotations

import pytest

from onceflow.decisions.rescale import Grown
from onceflow.decisions.topic_identity import KnownTopic, changed

LEFT = {"log": KnownTopic("id-1", 2), "orders": KnownTopic("id-2", 2)}
GROWN = Grown("id-1", 2, 4, 2)


def look(grown=None, known=LEFT, **found):
    """What is said of topics that are found otherwise."""
    return changed("shop", known, {**LEFT, **found}, {"log"}, grown or {})


@pytest.mark.parametrize(
    ("found", "advised"),
    [
        ({"orders": KnownTopic("id-3", 2)}, "The topic orders was deleted and recreated"),
        ({"log": KnownTopic("id-3", 2)}, "The topic log was deleted and recreated"),
        ({"log": KnownTopic("id-1", 4)}, "onceflow rescale MODULE:APP log=4 --execute"),
        ({"log": KnownTopic("id-1", 3)}, "log=4 --execute"),
    ],
)
def test_what_changed_is_named_with_a_way_out(found, advised):
    error = look(**found)
    assert (error.exit_code, advised in str(error)) == (4, True)


def test_nothing_is_wrong_with_new_topics_more_input_and_partitions_that_a_rescale_added():
    assert look() is None
    assert look(known={}) is None
    assert look(orders=KnownTopic("id-2", 4)) is None
    assert look({"log": GROWN}, log=KnownTopic("id-1", 4)) is None
    assert look({"log": GROWN}, log=KnownTopic("id-1", 8)) is not None
