"""Routes requests for views to the worker that has a key.

Faust shares the workers' URLs through its own group protocol. Here they are noted in Kafka, and
Kafka says who has a partition. That takes a moment, so only `Router.route_req` and
`Router.route_topic_req`, which ``@app.table_route`` and ``@app.topic_route`` call, know other
workers. The other methods know this one.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from itertools import islice
from typing import Any, cast

from faust.app.router import Router as FaustRouter
from faust.exceptions import SameNode
from faust.types.web import Request, Response, Web
from faust.web.exceptions import ServiceUnavailable, WebError
from yarl import URL

from onceflow.engine.adapter.topic import Topic
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.tables.row_layouts import shape_of
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.query_api import Question
from onceflow.ids import TaskId
from onceflow.kafka.partitioner import partition_for
from onceflow.state.keys import record_key
from onceflow.state.restore import KeyLayout

_ROUTED = "Onceflow-Routed"
"""Header of a request that comes from another worker, and is not routed again."""

_KEYS_COMPARED = 16
"""Entries per partition whose places are checked before a request is routed by a JSON key."""


class NotRouted(ConfigError, WebError):  # noqa: N818 - named like the other errors
    """It is not known which worker has a key. Reaction: see the message."""

    code = HTTPStatus.NOT_IMPLEMENTED

    def __init__(self, message: str) -> None:
        Exception.__init__(self, message)
        self.detail = message
        self.extra_context = {}


class Router(FaustRouter):
    """A router that asks Kafka who has a partition."""

    def key_store(self, table_name: str, key: Any) -> URL:
        """Return this worker's URL if it has the key, or all keys of the table.

        Raises:
            NotRouted: another worker may have the key.
        """
        table: Any = self._get_table(table_name)
        is_whole = table.is_global or len(table.parts) == table.partition_count
        if is_whole or (table.layout is KeyLayout.PLAIN and key in table):
            return self.app.conf.canonical_url
        raise _not_routed(f"the worker that owns a key of table {table_name}")

    def external_topic_key_store(self, topic: Any, key: Any) -> URL:
        """Return this worker's URL if it reads the partition of a key.

        Raises:
            NotRouted: another worker reads it.
        """
        name, consumer = topic.get_topic_name(), self.app.consumer
        count = consumer.topic_partitions(name)
        number = partition_for(_key_bytes(topic, key), count) if count else None
        if (name, number) in consumer.assignment():
            return self.app.conf.canonical_url
        raise _not_routed(f"the worker that consumes a key of topic {name}")

    async def route_req(self, table_name: str, key: Any, web: Web, request: Request) -> Response:
        """Have a request answered by the worker that has a key.

        Raises:
            NotRouted: rows of the table lie elsewhere than their keys would.
            ServiceUnavailable: the partition changes hands.
        """
        table: Any = self._get_table(table_name)
        try:
            self.key_store(table_name, key)
        except NotRouted:
            if not runtime_of(self.app).inbox.is_running:
                raise
        else:
            raise SameNode
        number = await self._partition_of(table, key)
        if number is None:
            raise _not_routed(f"the worker that owns a key of table {table_name}")
        if number in table.parts:
            raise SameNode
        return await self._route(TaskId(table.partition_count, number), web, request)

    async def _partition_of(self, table: Any, key: Any) -> int | None:
        """Return the partition of a key's entry; None if entries do not lie where their keys do."""
        queries, count = runtime_of(self.app).queries, table.partition_count
        text = PlainCodec(table).store_key(key)
        if not self._is_fed_as_json(table, key, text):
            is_scattered = queries.is_scattered(table.name)
            return None if is_scattered else partition_for(record_key(text), count)
        chosen = partition_for(text, count)
        if queries.workers is None:  # Other workers cannot be asked.
            return chosen if _is_placed_as_json(table) else None
        try:
            document = await queries.answer(Question(table.name, record_key(text).decode()))
        except Unanswered:
            raise ServiceUnavailable from None
        found = {row["partition"] for row in document.get("rows", [document])} - {None}
        return None if len(found) > 1 else next(iter(found), chosen)

    def _is_fed_as_json(self, table: Any, key: Any, text: bytes) -> bool:
        """Return whether the topics that feed a table have a string key with its quotes."""
        runtime = runtime_of(self.app)
        described = cast("Mapping[str, Topic]", runtime.context.described)
        topics = [described.get(name) for name in runtime.graph.feeds(table)]
        if record_key(text) is text or not topics:
            return False
        return all(
            topic is not None
            and topic.is_stock
            and topic.codecs.schemas is None
            and topic.schema.key_type not in (int, float)
            and topic.codecs.encode_key(key) == text
            for topic in topics
        )

    async def route_topic_req(self, topic: Any, key: Any, web: Web, request: Request) -> Response:
        """Have a request answered by the worker that reads the partition of a key.

        Raises:
            NotRouted: the application does not read the topic.
            ServiceUnavailable: the partition changes hands.
        """
        count = runtime_of(self.app).context.partition_counts.get(topic.get_topic_name())
        await topic.settle_keys()
        try:
            self.external_topic_key_store(topic, key)
        except NotRouted:
            if count is None:
                raise
        else:
            raise SameNode
        number = partition_for(_key_bytes(topic, key), count) or 0
        return await self._route(TaskId(count, number), web, request)

    async def _route(self, task: TaskId, web: Web, request: Any) -> Response:
        if _ROUTED in request.headers:
            raise ServiceUnavailable
        try:
            place = await runtime_of(self.app).queries.place_of(task)
        except Unanswered:
            raise ServiceUnavailable from None
        worker = URL(place.web_url)
        async with self.app.http_client.request(
            method=request.method,
            headers={**request.headers, _ROUTED: "1"},
            url=request.url.with_host(str(worker.host)).with_port(worker.port),
            data=await request.read(),
        ) as response:
            return web.bytes(
                await response.read(),
                content_type=response.content_type,
                status=response.status,
            )

    def table_metadata(self, table_name: str) -> Any:
        """Refuse to return the workers of a table."""
        raise _not_routed(f"the workers of table {table_name}")

    def tables_metadata(self) -> Any:
        """Refuse to return the workers of all tables."""
        raise _not_routed("the workers of all tables")

    def external_topics_metadata(self) -> Any:
        """Refuse to return the workers of all topics."""
        raise _not_routed("the workers of all topics")


def _key_bytes(topic: Any, key: Any) -> bytes | None:
    """Return a key as `Topic.send` writes it."""
    return topic.codecs.encode_key(key) if topic.is_stock else topic.prepare_key(key, None)[0]


def _is_placed_as_json(table: Any) -> bool:
    """Return whether this worker's first entries lie where the JSON of their keys puts records."""
    shape = shape_of(table)
    return all(
        partition_for(shape.split(store_key).inner, table.partition_count) == number
        for number, part in table.parts.items()
        for store_key in islice(part.store.scan_keys(table.name, shape.rows_from), _KEYS_COMPARED)
        if store_key not in shape.notes
    )


def _not_routed(what: str) -> NotRouted:
    return NotRouted(
        f"app.router cannot return {what}, because it knows only the local worker. Nothing was "
        "sent or changed. Use 'await table.lookup(key)', which finds the entry on any worker, or a "
        "GlobalTable, which is replicated to every worker. See app/docs/queries.md."
    )
