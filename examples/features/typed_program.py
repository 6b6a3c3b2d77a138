"""Type checking: a program in which pyright and mypy know the type of every key and value.

The types of topics and tables are inferred from `key_type=`, `value_type=` and `default=`. Only the
parameters of functions need annotations.
"""

from __future__ import annotations

import faust

import onceflow


class Order(faust.Record):
    """An order. Type checkers also check the arguments of its constructor."""

    customer: str
    cents: int


app = onceflow.App("typed-program", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_type=Order)  # Topic[str, Order], keyed by customer
totals = app.topic("totals", key_type=str, value_type=int)  # Topic[str, int]
spent = app.Table("spent", key_type=str, default=int)  # Table[str, int]


def add_order(table: onceflow.Table[str, int], order: Order) -> int:
    """Add an order to its customer's total, and return the new total."""
    table[order.customer] += order.cents
    return table[order.customer]


@app.agent(orders)
async def add(stream: onceflow.Stream[Order]) -> None:
    """Emit each customer's running total."""
    async for order in stream:
        await totals.send(key=order.customer, value=add_order(spent, order))
