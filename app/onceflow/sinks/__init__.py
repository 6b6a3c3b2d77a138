"""Sinks write the values that an agent yields to databases and files, exactly once.

`PostgreSQL`, `MySQL` and `Files` use two-phase commit. `SQLite`, `Iceberg`, `Kafka`, and
`PostgreSQL` with `delivery="outbox"`, use a transactional outbox. An agent may yield a dict, a
`faust.Record`, a dataclass, a list of these, or an Arrow table or record batch. To write a custom
sink, subclass `Participant` or `OutboxSink`.

Example:
    ```python
    import onceflow
    from onceflow.sinks import Delete, PostgreSQL

    app = onceflow.App("shop")
    latest = PostgreSQL("host=db dbname=shop", table="latest", key=["customer"])


    @app.agent(app.topic("orders", key_type=str, value_serializer="json"), sink=[latest])
    async def store(stream):
        async for customer, order in stream.items():
            if order is None:
                yield Delete(customer)
            else:
                yield {"customer": customer, "cents": order["cents"]}
    ```

Internal:
    Names are imported on first use, so that only programs that use a driver load it.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from onceflow.sinks.participant import Participant

if TYPE_CHECKING:
    from onceflow.sinks.files.sink import Files
    from onceflow.sinks.iceberg.sink import Iceberg
    from onceflow.sinks.kafka.messages import KafkaRecord
    from onceflow.sinks.kafka.sink import Kafka
    from onceflow.sinks.mysql.sink import MySQL
    from onceflow.sinks.outbox import BatchPolicy, OutboxSink
    from onceflow.sinks.postgresql.sink import PostgreSQL
    from onceflow.sinks.row_conversion import Delete
    from onceflow.sinks.sqlite import SQLite

__all__ = [
    "BatchPolicy",
    "Delete",
    "Files",
    "Iceberg",
    "Kafka",
    "KafkaRecord",
    "MySQL",
    "OutboxSink",
    "Participant",
    "PostgreSQL",
    "SQLite",
]

_MODULES_BY_NAME = {
    "BatchPolicy": "onceflow.sinks.outbox",
    "Delete": "onceflow.sinks.row_conversion",
    "Files": "onceflow.sinks.files.sink",
    "Iceberg": "onceflow.sinks.iceberg.sink",
    "Kafka": "onceflow.sinks.kafka.sink",
    "KafkaRecord": "onceflow.sinks.kafka.messages",
    "MySQL": "onceflow.sinks.mysql.sink",
    "OutboxSink": "onceflow.sinks.outbox",
    "PostgreSQL": "onceflow.sinks.postgresql.sink",
    "SQLite": "onceflow.sinks.sqlite",
}


def __getattr__(name: str) -> Any:
    home = _MODULES_BY_NAME.get(name)
    if home is None:
        raise AttributeError(f"module 'onceflow.sinks' has no attribute {name!r}")
    return getattr(import_module(home), name)
