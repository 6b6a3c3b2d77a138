"""Puts a price on each usage record."""

import onceflow


class Rating:
    """Reads units from the topic usage, and sends cents to the topic rated."""

    def __init__(self, app: onceflow.App, cents_per_unit: int) -> None:
        self.cents_per_unit = cents_per_unit
        self.rated = app.topic("rated", key_type=str, value_type=int)
        app.agent(app.topic("usage", key_type=str, value_type=int), name="rate")(self.rate)

    async def rate(self, stream: onceflow.Stream[int]) -> None:
        """Send the price of each record. It keeps the record's event time."""
        async for customer, units in stream.items():
            await self.rated.send(key=customer, value=units * self.cents_per_unit)
