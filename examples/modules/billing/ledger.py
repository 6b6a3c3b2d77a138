"""Adds each finished hour to the customer's balance."""

import onceflow


class Ledger:
    """Sums the rated usage per hour, and sends each new balance to the topic statements."""

    def __init__(self, app: onceflow.App, rated: onceflow.Topic[str, int]) -> None:
        self.statements = app.topic("statements", key_type=str, value_type=int)
        self.balance = app.Table("balance", key_type=str, default=int)
        hourly = app.Table("hourly", key_type=str, default=int, on_window_close=self.book)
        self.hourly = hourly.tumbling(3600, grace=60)
        app.agent(rated, name="add")(self.add)

    async def add(self, stream: onceflow.Stream[int]) -> None:
        """Add each price to its hour."""
        async for customer, cents in stream.items():
            self.hourly[customer] += cents

    async def book(self, key: tuple[str, tuple[float, float]], cents: int) -> None:
        """Book an hour that has closed."""
        customer, _ = key
        self.balance[customer] += cents
        await self.statements.send(key=customer, value=self.balance[customer])
