"""The programs of the async I/O guide behave as documented."""

from __future__ import annotations

import json
import re

import pytest
from aiohttp import web
from psycopg import AsyncConnection

from codebase.sources import ROOT
from onceflow.testing import TopologyDriver

BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "app/docs/async-io.md").read_text(), re.DOTALL)
ORDERS = [{"customer": customer, "amount": n} for n, customer in enumerate("abcab")]


class Here:
    """Connects to the test's place, whatever the guide names."""

    def __init__(self, dsn):
        self._dsn = dsn

    async def connect(self, _):
        return await AsyncConnection.connect(self._dsn)


@pytest.fixture
async def services():
    """The URL of a service that scores orders, and of a model that completes lists of texts."""

    async def score(request):
        return web.json_response({"score": (await request.json())["amount"] * 2})

    async def complete(request):
        prompts = (await request.json())["prompt"]
        choices = [{"index": n, "text": text[::-1]} for n, text in enumerate(prompts)]
        return web.json_response({"choices": choices[::-1]})

    app = web.Application()
    app.add_routes([web.post("/score", score), web.post("/v1/completions", complete)])
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


def program(url, *parts):
    """Run blocks of the guide as one module; return what it defines."""
    source = "\n".join(BLOCKS[part] for part in parts)
    defined = {"__name__": "guide"}
    exec(re.sub(r"http://\w+\.example\.com", url, source), defined)
    return defined


def values(driver, topic):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def test_a_web_service_is_called_and_its_responses_can_be_stored_in_a_topic(
    tmp_path, services
):
    made = program(services, 0, 1)
    async with TopologyDriver(made["app"], tmp_path) as driver:
        await driver.feed_many("orders", [(each["customer"], each) for each in ORDERS])
        await driver.settle()
        assert sorted(values(driver, "decisions")) == [0, 2, 4, 6, 8]
        kept = sorted(values(driver, "scores"), key=lambda each: each["amount"])
        assert kept == [each | {"score": each["amount"] * 2} for each in ORDERS]
        # Both agents of the guide add up: from the service itself, and from the topic.
        assert driver.table("risk") == {"a": 2 * 6, "b": 2 * 10, "c": 2 * 4}


async def test_a_model_is_called_with_batches(tmp_path, services):
    made = program(services, 0, 3)
    async with TopologyDriver(made["app"], tmp_path) as driver:
        await driver.feed_many("reviews", [(None, text) for text in ("good", "bad")])
        await driver.settle()
        found = {each["review"]: each["summary"] for each in values(driver, "decisions")}
        assert found == {"good": "doog :esirammuS", "bad": "dab :esirammuS"}


async def test_a_database_is_queried_for_many_records_in_one_call(
    tmp_path, services, postgres_place
):
    postgres_place.sql("CREATE TABLE customer (id text PRIMARY KEY, name text)")
    postgres_place.sql("INSERT INTO customer VALUES ('a', 'Ada'), ('b', 'Bob')")
    made = program(services, 0, 2)
    made["AsyncConnection"] = Here(postgres_place.dsn())
    async with TopologyDriver(made["app"], tmp_path) as driver:
        await driver.feed_many("orders", [(each["customer"], each) for each in ORDERS])
        await driver.settle()
        found = [each for each in values(driver, "decisions") if isinstance(each, dict)]
        names = {"a": "Ada", "b": "Bob", "c": None}
        assert sorted(found, key=lambda each: each["amount"]) == [
            each | {"name": names[each["customer"]]} for each in ORDERS
        ]
