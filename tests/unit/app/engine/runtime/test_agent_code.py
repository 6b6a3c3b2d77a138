"""What an agent is connected to, read off its code."""

from __future__ import annotations

from types import ModuleType

import onceflow
from onceflow.engine.topology.agent_inspection import Grouping, connections_of, mentioned_by

parts = ModuleType("parts")
parts.orders, parts.late = object(), object()
late = object()


def test_names_and_what_is_taken_out_of_modules_are_found_also_in_functions_that_are_called():
    marker, other = object(), object()

    def helper():
        return other

    def function():
        return marker, helper(), len(()), [parts.orders for _ in ()]

    found = mentioned_by(function).objects
    assert marker in found
    assert other in found
    assert parts.orders in found
    assert parts.late not in found
    assert not mentioned_by(len).objects


def test_an_attribute_that_is_called_like_a_part_is_not_the_part():
    def function(record):
        parts.orders.send(record.late)
        return record.late

    assert late not in mentioned_by(function).objects
    assert parts.late not in mentioned_by(function).objects


def test_a_group_by_whose_name_is_computed_is_noted():
    name, partitions = "by_name", 6

    async def agent(stream):
        async for _ in stream.group_by(lambda each: each, name=str(partitions)):
            pass

    async def known(stream):
        async for _ in stream.group_by(lambda each: each, name=name, partitions=partitions):
            pass

    assert mentioned_by(agent).has_unknown_groups
    assert mentioned_by(known).groupings == [Grouping("by_name", 6)]


def test_an_agent_that_sends_to_itself_needs_to_write_where_it_reads():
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

    assert connections_of(repeat, []).sends == ("words",)
    assert connections_of(read, []).sends == ()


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

    assert [mentioned_by(each).may_feed_others for each in (own, named, through)] == [0, 1, 1]
