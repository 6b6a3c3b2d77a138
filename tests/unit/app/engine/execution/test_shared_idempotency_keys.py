"""The advice appears exactly if two agents have received the same key."""

import faust
import pytest

import onceflow
from onceflow.testing import TopologyDriver


def declare(app, name, form):
    """Declare an agent, and return the set of the keys that it receives."""
    keys = set()

    async def call(_value):
        keys.add(faust.current_event().idempotency_key(per_agent="per agent" in form))

    async def call_all(values):
        keys.update(faust.current_event().idempotency_keys())
        return values

    options = {
        "ahead": {"ahead": call},
        "ahead per agent": {"ahead": call},
        "batch": {"ahead": call_all, "batch": 4},
        "key order": {"concurrency": 2, "in_order": "key"},
    }.get(form, {})
    failures = [ValueError()] * (form == "even")

    @app.agent(app.topic("orders", value_serializer="json"), name=name, **options)
    async def process(stream):
        async for value in stream:
            if "ahead" not in options and form != ("odd", "even")[value % 2]:
                await call(value)
                if failures:  # The retry gets the same key again.
                    raise failures.pop()

    return keys


@pytest.mark.parametrize(
    ("first", "second", "records", "is_shared"),
    [
        ("plain", "plain", 1, True),
        ("plain", "odd", 3000, True),
        ("ahead", "batch", 4, True),
        ("per agent", "per agent", 4, False),
        ("ahead", "ahead per agent", 4, False),
        ("plain", "ahead", 4, False),
        ("even", "odd", 4, False),
        ("key order", "key order", 4, False),
    ],
)
async def test_equal_keys_are_reported(tmp_path, first, second, records, is_shared):
    app = onceflow.App("shop", strict=True, topic_partitions=1, retry_backoff_ms=1)
    keys = declare(app, "charge", first), declare(app, "refund", second)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(b"ann", n) for n in range(records)])
        await driver.settle()
        found = [(each.selector, each.code.rpartition(":")[0]) for each in driver.advice]
    assert all(keys)
    assert bool(keys[0] & keys[1]) is is_shared
    assert found == [("idempotency_key_shared:orders", __file__)] * is_shared
