"""The orders application, written as ordinary agents. ``BENCH_STAGES`` selects its stages."""

import operator
import os
from datetime import UTC, datetime
from decimal import Decimal

import faust

import onceflow

INPUT, OUTPUT = os.environ["BENCH_IN"], os.environ["BENCH_OUT"]
STAGES = os.environ["BENCH_STAGES"].split(",")


class Order(faust.Record, include_metadata=False):
    order: str
    customer: str
    product: str
    cents: int


class Payment(faust.Record, include_metadata=False):
    order: str
    cents: int


class Total(faust.Record, include_metadata=False):
    orders: int = 0
    cents: int = 0


app = onceflow.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    datadir=os.environ["BENCH_DATA"],
    topic_partitions=int(os.environ["BENCH_PARTITIONS"]),
    web_enabled=False,
)
orders = app.topic(f"{INPUT}-orders", key_type=str, value_type=Order)

if "totals" in STAGES:
    totals = app.Table("totals", default=Total, value_type=Total)
    totals_out = app.topic(f"{OUTPUT}-totals", key_type=str, value_type=Total)

    @app.agent(orders)
    async def add_to_total(stream):
        async for order in stream:
            before = totals[order.customer]
            total = totals[order.customer] = Total(before.orders + 1, before.cents + order.cents)
            await totals_out.send(key=order.customer, value=total)


if "counter" in STAGES:
    counter = app.Table("counter", default=int)
    counter_out = app.topic(f"{OUTPUT}-counter", key_type=str, value_type=int)

    @app.agent(orders)
    async def add_to_counter(stream):
        async for order in stream:
            counter[order.customer] += 1
            await counter_out.send(key=order.customer, value=counter[order.customer])


if "dicts" in STAGES:
    dict_totals = app.Table("dicts", default=lambda: {"orders": 0, "cents": 0})
    dicts_out = app.topic(f"{OUTPUT}-dicts", key_type=str, value_serializer="json")

    @app.agent(orders)
    async def add_to_dict(stream):
        async for order in stream:
            total = dict_totals[order.customer]
            total["orders"] += 1
            total["cents"] += order.cents
            dict_totals[order.customer] = total
            await dicts_out.send(key=order.customer, value=total)


if "sales" in STAGES:
    sales_out = app.topic(f"{OUTPUT}-sales", key_type=str, value_type=int)

    async def emit_sales(key, cents):
        product, (start, _) = key
        await sales_out.send(key=f"{product}@{round(start * 1000)}", value=cents)

    sales = app.Table("sales", default=int, on_window_close=emit_sales).tumbling(60, grace=120)

    @app.agent(orders)
    async def add_to_sales(stream):
        async for order in stream.group_by(Order.product):
            sales[order.product] += order.cents


if "visits" in STAGES:
    visits_out = app.topic(f"{OUTPUT}-visits", key_type=str, value_type=int)

    async def emit_visit(key, count):
        customer, (start, _) = key
        await visits_out.send(key=f"{customer}@{round(start * 1000)}", value=count)

    visits = app.Table("visits", default=int, on_window_close=emit_visit)
    visits = visits.session(gap=30, grace=5, merge=operator.add)

    @app.agent(orders)
    async def add_to_visit(stream):
        async for order in stream:
            visits[order.customer] += 1


if "paid" in STAGES:
    payments = app.topic(f"{INPUT}-payments", key_type=str, value_type=Payment)
    paid_out = app.topic(f"{OUTPUT}-paid", key_type=str, value_type=int)

    @app.agent(app.join(orders, payments, within=(0, 5), grace=120))
    async def match(stream):
        async for order, payment in stream:
            if order.order == payment.order:
                await paid_out.send(key=order.order, value=payment.cents)


def declare_spending(stage, model):
    """Declare running totals whose table value is a model with a Decimal and a datetime."""
    spending = app.Table(stage, value_type=model)
    spending_out = app.topic(f"{OUTPUT}-{stage}", key_type=str, value_type=model)

    @app.agent(orders, name=f"add_to_{stage}")
    async def add_to_spending(stream):
        async for event in stream.events():
            order = event.value
            amount = Decimal(order.cents).scaleb(-2)
            if (before := spending.get(order.customer)) is not None:
                amount += before.amount
            last_at = datetime.fromtimestamp(int(event.message.timestamp), UTC)
            spent = spending[order.customer] = model(amount=amount, last_at=last_at)
            await spending_out.send(key=order.customer, value=spent)


if "decimals" in STAGES:

    class Spending(faust.Record, include_metadata=False):
        amount: Decimal
        last_at: datetime

    declare_spending("decimals", Spending)


if "pydantic" in STAGES:
    import pydantic

    class SpendingModel(pydantic.BaseModel):
        amount: Decimal
        last_at: datetime

    declare_spending("pydantic", SpendingModel)
