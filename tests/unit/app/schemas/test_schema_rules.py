"""Schemas with rules that onceflow does not execute are rejected, and the rule is named, as by
Confluent.
"""

from __future__ import annotations

import json
from decimal import Decimal

import faust
import pytest
from confluent_kafka.schema_registry import RuleSet, Schema

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.check.rules import FindingLevel
from onceflow.operate.check.schema_compatibility import check_schema_compatibility
from onceflow.schemas.registered_schema import SchemaAccessMode, find_required_data_rule
from onceflow.testing import TopologyDriver, WorkerFailed

ENCRYPT = {"name": "cards", "kind": "TRANSFORM", "type": "ENCRYPT", "mode": "WRITEREAD"}
PERSON = json.dumps(
    {"type": "record", "name": "Person", "fields": [{"name": "card", "type": "string"}]}
)


@pytest.mark.parametrize(
    ("rules", "write", "read"),
    [
        ({}, False, False),
        ({"domainRules": [ENCRYPT]}, True, True),
        ({"encodingRules": [ENCRYPT]}, True, True),
        ({"domainRules": [ENCRYPT | {"onFailure": "ERROR,NONE"}]}, True, False),
        ({"domainRules": [ENCRYPT | {"onFailure": "NONE"}]}, True, False),
        ({"domainRules": [ENCRYPT | {"mode": "WRITE"}]}, True, False),
        ({"domainRules": [ENCRYPT | {"mode": "READ"}]}, False, True),
        ({"domainRules": [ENCRYPT | {"disabled": True}]}, False, False),
        ({"domainRules": [ENCRYPT], "enableAt": "GATEWAY"}, False, False),
        ({"migrationRules": [ENCRYPT | {"mode": "UPGRADE"}]}, False, False),
    ],
)
def test_a_rule_blocks_only_the_operations_that_would_execute_it(rules, write, read):
    found = [
        find_required_data_rule(rules, use)
        for use in (SchemaAccessMode.WRITE, SchemaAccessMode.READ)
    ]
    assert found == ["cards (ENCRYPT)" if each else None for each in (write, read)]


def app_with(mode: str, registration: str) -> onceflow.App:
    """An app that reads one topic with a rule, and may write to another one."""
    app = onceflow.App(
        "bank",
        topic_partitions=1,
        schema_registry="mock://tests",
        schema_registration=registration,
    )
    client = get_context(app).schemas.registry._client
    rules = RuleSet.from_dict({"domainRules": [ENCRYPT | {"mode": mode}]})
    client.register_schema("people-value", Schema(PERSON, "AVRO", rule_set=rules))
    return app


@pytest.mark.parametrize(("reads", "mode"), [(True, "READ"), (False, "WRITE"), (True, "WRITEREAD")])
@pytest.mark.parametrize("registration", ["refuse", "allow"])
async def test_a_worker_does_not_start_with_a_rule_that_it_ignores(
    tmp_path, reads, mode, registration
):
    app = app_with(mode, registration)
    people = app.topic("people", value_serializer="avro")

    if reads:

        @app.agent(people)
        async def read(stream):
            async for _ in stream:
                pass
    else:

        @app.agent(app.topic("names"))
        async def write(stream):
            async for name in stream:
                await people.send(value=name)

    with pytest.raises(WorkerFailed, match=r"people-value has the rule cards \(ENCRYPT\)"):
        async with TopologyDriver(app, tmp_path):
            pass


def test_the_command_check_names_the_rule():
    app = app_with("WRITEREAD", "refuse")
    app.topic("people", value_serializer="avro")
    [found] = [
        each
        for each in check_schema_compatibility(get_runtime(app))
        if each.level is FindingLevel.FAILURE
    ]
    assert "cards (ENCRYPT)" in found.message


class Card(faust.Record):
    limit: Decimal


@pytest.mark.parametrize(
    ("registration", "level"), [("refuse", FindingLevel.OK), ("allow", FindingLevel.FAILURE)]
)
def test_unmappable_types_matter_only_when_registering_schemas(registration, level):
    app = app_with("READ", registration)
    app.topic("cards", value_type=Card, value_serializer="avro")
    get_context(app).schemas.registry.register("cards-value", "AVRO", PERSON)
    assert check_schema_compatibility(get_runtime(app))[-1].level is level


async def test_a_rule_is_found_at_the_first_send_where_no_agent_names_the_topic(tmp_path):
    app = app_with("WRITE", "refuse")
    topics = {"people": app.topic("people", value_serializer="avro")}

    @app.agent(app.topic("names"))
    async def write(stream):
        async for name in stream:
            await topics["people"].send(value={"card": name})

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("names", "ann")
        with pytest.raises(WorkerFailed, match=r"people-value has the rule cards \(ENCRYPT\)"):
            await driver.settle()
        assert driver.outputs("people") == []


async def test_a_write_rule_does_not_block_readers(tmp_path):
    app = app_with("WRITE", "refuse")
    seen = []

    @app.agent(app.topic("people", value_serializer="avro"))
    async def see(stream):
        async for person in stream:
            seen.append(person)  # noqa: PERF401 - it never ends

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("people", b"\0\0\0\0\1\x06ann")
        await driver.settle()
    assert seen == [{"card": "ann"}]
