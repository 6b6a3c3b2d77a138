"""The stored rescale state, as this version and earlier ones write it."""

from __future__ import annotations

from dataclasses import replace

import orjson
import pytest

from onceflow.decisions.rescale_plan import (
    PartitionCopyProgress,
    RescaledTopic,
    RescaleStage,
    RescaleState,
)
from onceflow.engine.clients.rescale_state_storage import decode_rescale_state, encode_rescale_state
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition

EARLIER = (
    b'{"format":1,"stage":"moving","since_ms":7,'
    b'"topics":{"log":{"topic_id":"a","before":2,"count":6,"first":2}},'
    b'"forms":{"totals":"text"},"copied":[["log",1,5,9,false]],"earlier":{}}'
)
GROWTH = RescaleState(
    RescaleStage.MOVING,
    7,
    {"log": RescaledTopic("a", 2, 6, 2)},
    {"totals": "text"},
    {Partition("log", 1): PartitionCopyProgress(5, 9)},
)


def test_records_of_earlier_versions_are_read():
    assert decode_rescale_state(EARLIER) == GROWTH


def test_a_record_is_read_as_it_was_written():
    for stage in RescaleStage:
        growth = replace(GROWTH, stage=stage, owners=["one"])
        assert decode_rescale_state(encode_rescale_state(growth)) == growth


def test_earlier_versions_reject_unknown_rescale_state():
    formats = {
        stage: orjson.loads(encode_rescale_state(replace(GROWTH, stage=stage)))["format"]
        for stage in RescaleStage
    }
    assert [stage for stage, number in formats.items() if number != 1] == [RescaleStage.RETURNING]
    with pytest.raises(DataAtRisk, match="newer version"):
        decode_rescale_state(EARLIER.replace(b'"format":1', b'"format":4'))


@pytest.mark.parametrize("omits", [False, True])
def test_the_hashing_of_a_split_is_stored_outside_its_topics(omits):
    at = replace(GROWTH.topics["log"], omits_schema_id=omits, is_hashing_known=True)
    growth = replace(GROWTH, topics={"log": at}, earlier={"old": at}, owners=[])
    stored = encode_rescale_state(growth)
    assert decode_rescale_state(stored) == growth
    assert orjson.loads(stored)["topics"] == orjson.loads(EARLIER)["topics"]
