"""Routes web requests to the worker that owns the partition of a key.

Faust shares the workers' URLs through its own group protocol. In onceflow, the URLs and each
partition's owner are looked up in Kafka, and that lookup is asynchronous.

So only the router's two async methods can find other workers. They are `Router.route_req` (for
``@app.table_route``) and `Router.route_topic_req` (for ``@app.topic_route``). All other methods
know only the local worker.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from itertools import islice
from typing import Any, cast

from aiohttp import ClientConnectorError
from faust.app.router import Router as FaustRouter
from faust.exceptions import SameNode
from faust.types.web import Request, Response, Web
from faust.web.exceptions import ServiceUnavailable, WebError
from yarl import URL

from onceflow.engine.adapter.topic import Topic
from onceflow.engine.adapter.web_server import DEFAULT_BIND
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.query_api import StateQuery
from onceflow.ids import TaskId
from onceflow.kafka.partitioner import partition_for
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.window_key_codec import to_record_key

_ROUTED_HEADER = "Onceflow-Routed"
"""The HTTP header that marks a request as forwarded, so that it is not forwarded again."""

_KEYS_COMPARED = 16
"""How many keys per partition the router samples to check a table's partitioning.

If the router cannot query other workers, it has to compute a key's partition by hashing
the key's JSON. It trusts the result only if the same hash gives the right partition for
every sampled key.
"""


class KeyOwnerUnknown(ConfigError, WebError):  # noqa: N818 - named like the other errors
    """The worker that owns a key cannot be determined. The message says what to do."""

    code = HTTPStatus.NOT_IMPLEMENTED

    def __init__(self, message: str) -> None:
        Exception.__init__(self, message)
        self.detail = message
        self.extra_context = {}


class Router(FaustRouter):
    """Routes a web request to the worker that owns the partition of a key.

    The owner is looked up in Kafka.
    """

    def key_store(self, table_name: str, key: Any) -> URL:
        """Return this worker's URL if this worker can look up a table key by itself.

        The worker can do so if it has an entry for the key, or if it holds the whole table.

        Raises:
            KeyOwnerUnknown: Another worker may have the key.
        """
        table = cast("StoredTable", self._get_table(table_name))
        is_whole = table.is_global or len(table.parts) == table.partition_count
        if is_whole or (table.layout is StoreKeyLayout.PLAIN and key in table):
            return self.app.conf.canonical_url
        raise _key_owner_unknown_error(f"the worker that owns a key of table {table_name}")

    def external_topic_key_store(self, topic: Any, key: Any) -> URL:
        """Return this worker's URL if this worker consumes the partition that ``key`` hashes to.

        Raises:
            KeyOwnerUnknown: Another worker consumes that partition of ``topic``.
        """
        name, consumer = topic.get_topic_name(), self.app.consumer
        count = consumer.topic_partitions(name)
        number = partition_for(_encode_key(topic, key), count) if count else None
        if (name, number) in consumer.assignment():
            return self.app.conf.canonical_url
        raise _key_owner_unknown_error(f"the worker that consumes a key of topic {name}")

    async def route_req(self, table_name: str, key: Any, web: Web, request: Request) -> Response:
        """Forward a web request to the worker that owns a key of a table.

        Raises:
            KeyOwnerUnknown: The table's entries are not partitioned by their keys.
            ServiceUnavailable: The key's partition is being reassigned.
        """
        table = cast("StoredTable", self._get_table(table_name))
        try:
            self.key_store(table_name, key)
        except KeyOwnerUnknown:
            if not get_runtime(self.app).inbox.is_running:
                raise
        else:
            raise SameNode
        number = await self._find_key_partition(table, key)
        if number is None:
            raise _key_owner_unknown_error(f"the worker that owns a key of table {table_name}")
        if number in table.parts:
            raise SameNode
        return await self._forward_request(TaskId(table.partition_count, number), web, request)

    async def _find_key_partition(self, table: StoredTable, key: Any) -> int | None:
        """Return the partition that stores the table entry for a key.

        Return None if the key does not determine a single partition. That can happen if agents
        write the table under keys other than the keys of their input records.
        """
        queries, count = get_runtime(self.app).queries, table.partition_count
        text = UnwindowedTableCodec(table).store_key(key)
        if not self._has_json_keyed_inputs(table, key, text):
            is_scattered = queries.is_scattered(table.name)
            return None if is_scattered else partition_for(to_record_key(text), count)
        chosen = partition_for(text, count)
        if queries.workers is None:  # Other workers cannot be queried.
            return chosen if _is_partitioned_by_json_key(table) else None
        try:
            document = await queries.execute(StateQuery(table.name, to_record_key(text).decode()))
        except Unanswered:
            raise ServiceUnavailable from None
        found = {row["partition"] for row in document.get("rows", [document])} - {None}
        return None if len(found) > 1 else next(iter(found), chosen)

    def _has_json_keyed_inputs(self, table: StoredTable, key: Any, text: bytes) -> bool:
        """Return whether all input topics of a table keep the JSON quotes around ``key``.

        For example, such a topic writes the key ``alice`` as ``"alice"``. The quotes change the
        key's hash, and can therefore change its partition.

        ``text`` is the key's JSON encoding, as the table stores it.
        """
        runtime = get_runtime(self.app)
        described = cast("Mapping[str, Topic]", runtime.context.described)
        topics = [described.get(name) for name in runtime.graph.get_topics_that_update_table(table)]
        if to_record_key(text) is text or not topics:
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
        """Forward a web request to the worker that consumes a key's partition of a topic.

        Raises:
            KeyOwnerUnknown: The application does not read the topic.
            ServiceUnavailable: The partition is being reassigned.
        """
        count = get_runtime(self.app).context.topology.partition_counts.get(topic.get_topic_name())
        await topic.resolve_key_quoting()
        try:
            self.external_topic_key_store(topic, key)
        except KeyOwnerUnknown:
            if count is None:
                raise
        else:
            raise SameNode
        number = partition_for(_encode_key(topic, key), count) or 0
        return await self._forward_request(TaskId(count, number), web, request)

    async def _forward_request(self, task: TaskId, web: Web, request: Any) -> Response:
        if _ROUTED_HEADER in request.headers:
            raise ServiceUnavailable
        try:
            endpoint = await get_runtime(self.app).queries.find_owner_endpoint(task)
        except Unanswered:
            raise ServiceUnavailable from None
        return await self._relay_request(URL(endpoint.web_url), web, request)

    async def _relay_request(self, worker: URL, web: Web, request: Any) -> Response:
        """Repeat a request at the worker with the canonical URL ``worker``."""
        conf = self.app.conf
        # A host's name need not resolve to the loopback address on which its workers listen.
        is_on_loopback = conf.web_bind == DEFAULT_BIND and worker.host == conf.web_host
        host = DEFAULT_BIND if is_on_loopback else worker.host
        try:
            async with self.app.http_client.request(
                method=request.method,
                headers={**request.headers, _ROUTED_HEADER: "1"},
                url=request.url.with_host(str(host)).with_port(worker.port),
                data=await request.read(),
                server_hostname=worker.host,
            ) as response:
                return web.bytes(
                    await response.read(),
                    content_type=response.content_type,
                    status=response.status,
                )
        except ClientConnectorError as error:
            raise ServiceUnavailable(
                "The worker that owns the key is not reachable, so the request was not forwarded. "
                'Workers on different hosts need web_bind="0.0.0.0", because web views listen on '
                "loopback by default."
            ) from error

    def table_metadata(self, table_name: str) -> Any:
        """Always raise `KeyOwnerUnknown`, because the router cannot list a table's workers."""
        raise _key_owner_unknown_error(f"the workers of table {table_name}")

    def tables_metadata(self) -> Any:
        """Always raise `KeyOwnerUnknown`, because the router cannot list the tables' workers."""
        raise _key_owner_unknown_error("the workers of all tables")

    def external_topics_metadata(self) -> Any:
        """Always raise `KeyOwnerUnknown`, because the router cannot list the topics' workers."""
        raise _key_owner_unknown_error("the workers of all topics")


def _encode_key(topic: Any, key: Any) -> bytes | None:
    """Encode a key in the same way as `Topic.send`."""
    return topic.codecs.encode_key(key) if topic.is_stock else topic.prepare_key(key, None)[0]


def _is_partitioned_by_json_key(table: StoredTable) -> bool:
    """Return whether a table appears to be partitioned by the JSON encoding of its keys.

    The answer is based on a sample of this worker's entries.
    """
    shape = create_row_decoder(table)
    return all(
        partition_for(shape.split_key(store_key).inner, table.partition_count) == number
        for number, part in table.parts.items()
        for store_key in islice(part.store.scan_keys(table.name, shape.rows_from), _KEYS_COMPARED)
        if store_key not in shape.metadata_keys
    )


def _key_owner_unknown_error(what: str) -> KeyOwnerUnknown:
    return KeyOwnerUnknown(
        f"app.router cannot return {what}, because it knows only the local worker. Nothing was "
        "sent or changed. Use 'await table.lookup(key)', which finds the entry on any worker, or a "
        "GlobalTable, which is replicated to every worker. See 'onceflow docs queries'."
    )
