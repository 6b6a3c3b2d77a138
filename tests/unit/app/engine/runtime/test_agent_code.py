"""Static inspection of an agent's code for the topics and tables that it uses."""

from __future__ import annotations

from types import ModuleType

import onceflow
from onceflow.engine.topology.agent_inspection import (
    GroupByCall,
    find_agent_connections,
    find_objects_used_by,
)

parts = ModuleType("parts")
parts.orders, parts.late = object(), object()
late = object()


def test_globals_and_module_attributes_are_found_in_called_functions_too():
    marker, other = object(), object()

    def helper():
        return other

    def function():
        return marker, helper(), len(()), [parts.orders for _ in ()]

    found = find_objects_used_by(function).objects
    assert marker in found
    assert other in found
    assert parts.orders in found
    assert parts.late not in found
    assert not find_objects_used_by(len).objects


def test_an_attribute_named_like_a_topic_or_table_is_not_mistaken_for_it():
    def function(record):
        parts.orders.send(record.late)
        return record.late

    assert late not in find_objects_used_by(function).objects
    assert parts.late not in find_objects_used_by(function).objects


def test_a_group_by_with_a_computed_name_is_detected():
    name, partitions = "by_name", 6

    async def agent(stream):
        async for _ in stream.group_by(lambda each: each, name=str(partitions)):
            pass

    async def known(stream):
        async for _ in stream.group_by(lambda each: each, name=name, partitions=partitions):
            pass

    assert find_objects_used_by(agent).has_unknown_groups
    assert find_objects_used_by(known).groupings == [GroupByCall("by_name", 6)]


def test_an_agent_that_sends_to_itself_counts_as_writing_its_input_topic():
    app = onceflow.App("again", http="off")
    words = app.topic("words", value_type=str)

    @app.agent(words)
    async def repeat(stream):
        async for word in stream:
            await repeat.send(value=word)

    @app.agent(words)
    async def read(stream):
        async for _ in stream:
            assert words

    assert find_agent_connections(repeat, []).sends == ("words",)
    assert find_agent_connections(read, []).sends == ()


def test_only_a_topic_with_a_name_of_its_own_may_be_read_by_others():
    async def own(stream):
        async for _ in stream.group_by(str, name="own"):
            pass

    async def named(stream):
        async for _ in stream.group_by(str, topic=parts.orders):
            pass

    async def through(stream):
        async for _ in stream.through("orders"):
            pass

    assert [find_objects_used_by(each).may_feed_others for each in (own, named, through)] == [
        0,
        1,
        1,
    ]
