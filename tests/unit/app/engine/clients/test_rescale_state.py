"""The record of how partitions grew: what this version writes, and what earlier ones wrote."""

from __future__ import annotations

from dataclasses import replace

import orjson
import pytest

from onceflow.decisions.rescale import Copied, Grown, Growth, Stage
from onceflow.engine.clients.rescale_state import decode_growth, encode_growth
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition

EARLIER = (
    b'{"format":1,"stage":"moving","since_ms":7,'
    b'"topics":{"log":{"topic_id":"a","before":2,"count":6,"first":2}},'
    b'"forms":{"totals":"text"},"copied":[["log",1,5,9,false]],"earlier":{}}'
)
GROWTH = Growth(
    Stage.MOVING,
    7,
    {"log": Grown("a", 2, 6, 2)},
    {"totals": "text"},
    {Partition("log", 1): Copied(5, 9)},
)


def test_records_of_earlier_versions_are_read():
    assert decode_growth(EARLIER) == GROWTH


def test_a_record_is_read_as_it_was_written():
    for stage in Stage:
        growth = replace(GROWTH, stage=stage, owners=["one"])
        assert decode_growth(encode_growth(growth)) == growth


def test_earlier_versions_refuse_what_they_do_not_know():
    formats = {
        stage: orjson.loads(encode_growth(replace(GROWTH, stage=stage)))["format"]
        for stage in Stage
    }
    assert [stage for stage, number in formats.items() if number != 1] == [Stage.RETURNING]
    with pytest.raises(DataAtRisk, match="newer version"):
        decode_growth(EARLIER.replace(b'"format":1', b'"format":3'))
