"""Keys that mean the same but have other bytes are refused where they would split a result."""

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
FORMS = {
    "decimals": [Decimal("1.5" + "0" * n) for n in range(8)],
    "numbers": [1, 1.0, True, Decimal(1), Decimal("1.0"), Decimal("1.00")],
    "zones": [NOON.astimezone(timezone(timedelta(hours=n))) for n in range(8)],
    "tuples": [("a", Decimal("1.5" + "0" * n)) for n in range(8)],
}


async def count(directory, keys, *, has_state=True, **source):
    app = onceflow.App("shop", topic_partitions=4, web_enabled=False)
    counts = app.Table("counts", default=int) if has_state else {}
    seen = []

    @app.agent(app.topic("quotes", value_serializer="json", **source))
    async def add(stream):
        async for n in stream.group_by(keys.__getitem__, name="price"):
            counts[keys[n]] = counts.get(keys[n], 0) + 1
            seen.append(counts[keys[n]])

    async with TopologyDriver(app, directory) as driver:
        for n in range(len(keys)):
            await driver.feed("quotes", n, key=b"1")
        await driver.settle()
        return seen, [each.name for each in driver.advice]


@pytest.mark.parametrize("keys", FORMS.values(), ids=FORMS)
async def test_equal_json_keys_in_two_partitions_are_refused(tmp_path, keys):
    with pytest.raises(ConfigError, match=r"group_key_split.*state in counts.*one form"):
        await count(tmp_path, keys, key_serializer="json")


@pytest.mark.parametrize("keys", FORMS.values(), ids=FORMS)
async def test_equal_text_keys_share_a_partition(tmp_path, keys):
    seen, _ = await count(tmp_path, keys, key_type=str)
    assert seen == [*range(1, len(keys) + 1)]


async def test_keys_in_one_form_are_accepted(tmp_path):
    keys = [Decimal(n % 3).quantize(Decimal("0.00")) for n in range(6)]
    seen, _ = await count(tmp_path, keys, key_serializer="json")
    assert sorted(seen) == [1, 1, 1, 2, 2, 2]


async def test_without_state_a_split_is_only_advice(tmp_path):
    seen, advice = await count(tmp_path, FORMS["decimals"], has_state=False, key_serializer="json")
    assert (len(seen), advice) == (8, ["ambiguous_key"])


async def join(directory, left, right, key, regroup=None):
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    orders = app.topic("orders", value_serializer="json", **left)
    payments = app.topic("payments", value_serializer="json", **right)
    other = app.group_by(payments, regroup, name="order") if regroup else payments
    pairs = []

    @app.agent(app.join(orders, other, within=(0, 900), grace=10, name="paid"))
    async def match(stream):
        async for pair in stream:
            pairs.append(pair)  # noqa: PERF401 - the stream never ends

    async with TopologyDriver(app, directory) as driver:
        assert key is not None, "The worker must not start."
        await driver.feed(orders, 5, key=key[0], timestamp=NOON.timestamp())
        await driver.feed(payments, 7, key=key[1], timestamp=NOON.timestamp() + 1)
        await driver.finish()
    return pairs


TEXT = {"key_type": str}
JSON = {"key_type": str, "key_serializer": "json"}


@pytest.mark.parametrize(
    ("left", "right", "key"),
    [
        (TEXT, JSON, None),
        ({}, JSON, (b"o1", "o1")),
        (TEXT, {"key_serializer": "json"}, ("o1", "o1")),
        ({"key_type": UUID}, {"key_type": UUID, "key_serializer": "json"}, (UUID(int=1),) * 2),
    ],
)
async def test_a_join_of_text_with_json_strings_is_refused(tmp_path, left, right, key):
    with pytest.raises(ConfigError, match=r"key_format_mismatch:paid.*orders.*payments"):
        await join(tmp_path, left, right, key)


@pytest.mark.parametrize(
    ("left", "key", "regroup"),
    [({}, (b'"o1"', "o1"), None), (TEXT, ("7", "x"), int), (TEXT, ("o1", "x"), lambda _: b"o1")],
)
async def test_a_join_whose_keys_have_equal_bytes_is_accepted(tmp_path, left, key, regroup):
    assert await join(tmp_path, left, JSON, key, regroup) == [(5, 7)]
