"""The application of ``orders.py``, written with the batch API. Its results are the same."""

import os

import pyarrow as pa
import pyarrow.compute as pc

import onceflow

INPUT, OUTPUT = os.environ["BENCH_IN"], os.environ["BENCH_OUT"]
STAGES = os.environ["BENCH_STAGES"].split(",")

CUSTOMER_AND_CENTS = pa.schema({"customer": pa.string(), "cents": pa.int64()})
ORDER_AND_CENTS = pa.schema({"order": pa.string(), "cents": pa.int64()})

app = onceflow.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    topic_partitions=int(os.environ["BENCH_PARTITIONS"]),
    datadir=os.environ["BENCH_DATA"],
    web_enabled=False,
)
orders = app.topic(f"{INPUT}-orders", key_type=str, value_serializer="json")


def output_topic(stage):
    return app.topic(f"{OUTPUT}-{stage}", key_type=bytes, value_serializer="raw")


def as_bytes(column):
    return column.cast(pa.string()).cast(pa.binary()).to_pylist()


def window_keys(windows):
    table = windows.to_arrow()
    key, start = table["key"].cast(pa.string()), table["start_ms"].cast(pa.string())
    return as_bytes(pc.binary_join_element_wise(key, start, "@"))


def final_results(stage, aggregate):
    def values(windows):
        return as_bytes(windows.to_arrow()[aggregate])

    return onceflow.Output(output_topic(stage), keys=window_keys, values=values, emit="final")


if "totals" in STAGES:
    totals = app.Table("totals")
    totals_out = output_topic("totals")

    @app.agent(orders)
    async def add_to_totals(stream):
        # Every order needs its own result, and a table is read and written one key at a time.
        async for batch in stream.batches():
            columns, results = batch.to_arrow(CUSTOMER_AND_CENTS), []
            customers, amounts = columns["customer"].to_pylist(), columns["cents"].to_pylist()
            for customer, amount in zip(customers, amounts, strict=True):
                count, cents = totals.get(customer, (0, 0))
                count, cents = totals[customer] = [count + 1, cents + amount]
                results.append(b'{"orders":%d,"cents":%d}' % (count, cents))
            await totals_out.send_batch(results, keys=batch.keys)


if "sales" in STAGES:
    sales = app.windowed_aggregate(
        "sales",
        onceflow.Windows(size=60, grace=120),
        key="product",
        value="cents",
        aggregates=("sum",),
        output=final_results("sales", "sum"),
    )

    @app.agent(app.group_by(orders, "product", name="product"))
    async def add_to_sales(stream):
        async for batch in stream.batches():
            sales.update(batch)


if "visits" in STAGES:
    visits = app.windowed_aggregate(
        "visits", onceflow.Sessions(gap=30, grace=5), output=final_results("visits", "count")
    )

    @app.agent(orders)
    async def add_to_visits(stream):
        async for batch in stream.batches():
            visits.update(batch)


if "paid" in STAGES:
    payments = app.topic(f"{INPUT}-payments", key_type=str, value_serializer="json")
    paid_out = output_topic("paid")

    @app.agent(app.join(orders, payments, within=(0, 5), grace=120).at_once())
    async def match(stream):
        async for batch in stream.batches():
            ordered, paid = (side.to_arrow(ORDER_AND_CENTS) for side in batch.sides())
            paid = paid.filter(pc.equal(ordered["order"], paid["order"]))
            await paid_out.send_batch(as_bytes(paid["cents"]), keys=as_bytes(paid["order"]))
