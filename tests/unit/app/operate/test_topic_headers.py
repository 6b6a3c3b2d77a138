"""Headers stay valid when a command moves a record to another topic."""

import pytest

from onceflow.engine.execution.output_timestamp_policy import EventTimeHeader
from onceflow.engine.failures.dead_letters import add_readers_header
from onceflow.operate.topic_headers import readdress_header

HEADERS = {
    "key": lambda topic: ("onceflow-key", f"{topic} [int]".encode()),
    "event time": lambda topic: EventTimeHeader(7, is_override=True).to_header(topic),
    "readers": lambda topic: add_readers_header("shop", topic, [])[0],
}


@pytest.mark.parametrize("build", HEADERS.values(), ids=HEADERS)
def test_only_the_headers_of_the_old_topic_are_readdressed(build):
    assert readdress_header(*build("a"), "a", "b") == build("b")[1]
    assert readdress_header(*build("aa"), "a", "b") == build("aa")[1]


def test_a_header_of_the_user_stays():
    assert readdress_header("note", b'["a",1]', "a", "b") == b'["a",1]'
