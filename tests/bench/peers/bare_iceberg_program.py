"""A plain loop from confluent-kafka into pyiceberg: at-least-once, and without a framework.

    python bare_iceberg_program.py arrow|dicts BROKER IN GROUP ROWS

It decodes as onceflow does, and has onceflow's default sizes for polls and commits.
"""

from __future__ import annotations

import gc
import sys
import time
from operator import attrgetter
from pathlib import Path

import msgspec
import orjson
import pyarrow as pa
from confluent_kafka import Consumer, Message
from pyiceberg.catalog import load_catalog

TABLE = "bench.rows"
POLL_RECORDS = 2_000
BATCH_BYTES = 64 * 1024 * 1024
INTERVAL_S = 60
FIELDS = {"id": int, "k": str, "v": float, "ts": int, "a": int}
FIELDS |= {"b": int, "c": str, "d": str, "e": float, "f": bool}
SCHEMA = pa.schema({name: pa.scalar(kind()).type for name, kind in FIELDS.items()})

_decode = msgspec.json.Decoder(msgspec.defstruct("Row", [*FIELDS.items()], gc=False)).decode


def catalog_in(directory):
    """Return the properties of a SQLite catalog whose files are all in ``directory``."""
    return {"uri": f"sqlite:///{directory}/catalog.db", "warehouse": f"file://{directory}/lake"}


def decode_columns(values):
    rows = [*map(_decode, values)]
    columns = [pa.array([*map(attrgetter(each.name), rows)], each.type) for each in SCHEMA]
    return pa.RecordBatch.from_arrays(columns, schema=SCHEMA)


def decode_dicts(values):
    rows = pa.array([*map(orjson.loads, values)], pa.struct(SCHEMA))
    return pa.RecordBatch.from_struct_array(rows)


def main(form, broker, source, group, rows):
    decode = {"arrow": decode_columns, "dicts": decode_dicts}[form]
    table = load_catalog(**catalog_in(Path.cwd())).load_table(TABLE)
    decode([])  # Arrow's lazy imports belong to the start.
    gc.freeze()
    gc.set_threshold(100_000)
    consumer = Consumer(
        {"bootstrap.servers": broker, "group.id": group, "enable.auto.commit": False}
        | {"auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 5}
    )
    consumer.subscribe([source], on_assign=lambda *_: print("task_running", flush=True))
    left = int(rows)
    while left:
        batches, size_bytes, due_s = [], 0, time.monotonic() + INTERVAL_S
        while left and size_bytes < BATCH_BYTES and time.monotonic() < due_s:
            batches.append(decode(map(Message.value, consumer.consume(POLL_RECORDS, 0.1))))
            size_bytes += batches[-1].nbytes
            left -= len(batches[-1])
        table.append(pa.Table.from_batches(batches))
        consumer.commit(asynchronous=False)
    print("run_over", flush=True)
    consumer.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
