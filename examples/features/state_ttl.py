"""State TTL: delete carts that have not changed for a week, and report them as abandoned.

An entry expires one TTL after its last write. The deletion and the output of `on_expire` are
committed in one transaction, so each abandoned cart is reported exactly once.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

import onceflow


@dataclass
class Cart:
    """The items that a customer has selected."""

    items: list[str]


app = onceflow.App("state-ttl", broker="onceflow://localhost:9092", strict=True)
selections = app.topic("selections", key_type=str, value_type=str)  # keyed by customer
abandoned = app.topic("abandoned-carts", key_type=str, value_type=Cart)


async def report(customer: str, cart: Cart) -> None:
    """Emit a cart that has expired."""
    await abandoned.send(key=customer, value=cart)


carts = app.Table("carts", key_type=str, value_type=Cart, ttl=timedelta(days=7), on_expire=report)


@app.agent(selections)
async def add(stream: onceflow.Stream[str]) -> None:
    """Add the item to the customer's cart, which restarts the cart's TTL."""
    async for customer, item in stream.items():
        cart = carts.get(customer, Cart([]))
        carts[customer] = Cart([*cart.items, item])
