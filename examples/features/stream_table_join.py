"""Stream-table join: enrich each sale with the latest price of its product.

`follow` materializes a topic as a table. Both topics are keyed by product and must be
co-partitioned.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("stream-table-join", broker="onceflow://localhost:9092", strict=True)
price_changes = app.topic("price-changes", key_type=str, value_serializer="json")
sales = app.topic("sales", key_type=str, value_serializer="json")
priced_sales = app.topic("priced-sales", key_type=str, value_serializer="json")
prices = app.Table("prices").follow(price_changes)


@app.agent(sales)
async def add_price(stream: onceflow.Stream) -> None:
    """Look up the current price. Sales of unknown products are dropped, as in an inner join."""
    async for product, sale in stream.items():
        if product in prices:
            cents = sale["quantity"] * prices[product]["cents"]
            await priced_sales.send(key=product, value={"cents": cents})
