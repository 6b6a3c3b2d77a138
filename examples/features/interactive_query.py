"""Interactive query: read committed state from outside an agent.

`lookup` works in web views, tasks and timers. With several workers it forwards the query to the
worker that owns the key, which requires the setting `http_state_token_file` on every worker.
"""

from __future__ import annotations

from typing import Any

import onceflow

app = onceflow.App(
    "interactive-query", broker="onceflow://localhost:9092", strict=True, web_bind="127.0.0.1"
)
orders = app.topic("orders", key_type=str, value_serializer="json")  # keyed by customer
spent = app.Table("spent", default=int)


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Sum the orders of each customer."""
    async for customer, order in stream.items():
        spent[customer] += order["cents"]


async def total_of(customer: str) -> int:
    """Return the committed total of a customer."""
    found = await spent.lookup(customer)
    return found.value if found else 0


@app.page("/spent/")
async def show_total(view: Any, request: Any) -> Any:
    """Serve the total, by default at http://localhost:6066/spent/?customer=ann."""
    return view.json({"cents": await total_of(request.query["customer"])})
