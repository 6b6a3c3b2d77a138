"""Payments are joined with orders, converted at the rate of their time, and must ship soon."""

from acceptance.model import Expected, Record

INPUTS = {"payments": None, "orders": None, "shipments": None, "rates": None}
OUTPUTS = ("booked", "overdue", "unmatched")
DEPENDENCY = "kafka"
INTERVAL_S = 1

PAY_WITHIN_S = 10
SHIP_WITHIN_S = 10
GRACE_S = 2


def declare(app, _):
    def topic(name):
        return app.topic(name, key_type=str, value_serializer="json")

    async def report_overdue(order, cents):
        await overdue.send(key=order, value=cents)

    booked, overdue = topic("booked"), topic("overdue")
    rates = app.Table("rates", history=3600).follow(topic("rates"))
    unshipped = app.Timers("unshipped", on_due=report_overdue, grace=GRACE_S)
    paid = app.join(
        topic("orders"),
        topic("payments"),
        within=(0, PAY_WITHIN_S),
        grace=GRACE_S,
        late=topic("unmatched"),
        name="paid",
    )

    @app.agent(app.group_by(paid, lambda pair: pair[0]["currency"], name="currency"), after=[rates])
    async def book(stream):
        async for currency, (order, cents) in stream.items():
            await booked.send(key=order["id"], value=cents * rates[currency].value())

    @app.agent(paid, order="time")
    async def await_shipment(stream):
        async for event in stream.events():
            _, cents = event.value
            unshipped.set(event.key, at=event.timestamp + SHIP_WITHIN_S, value=cents)

    @app.agent(topic("shipments"), order="time")
    async def ship(stream):
        async for order, _ in stream.items():
            unshipped.cancel(order)


def reference(key, time_s):
    yield Record(time_s, "rates", f"currency-{key}", 1)


def traffic(number, keys, time_s):
    order, currency = keys[number], f"currency-{number % 3}"
    yield Record(time_s + (14.4 if number % 7 == 6 else 2.4), "payments", order, 100 + number)
    yield Record(time_s, "orders", order, {"id": order, "currency": currency})
    if number % 2:
        yield Record(time_s + 0.1, "rates", currency, 2 + number)
    if number % 3:
        yield Record(time_s + 8.7, "shipments", order, "parcel")


def expect(records):
    rates, orders, timers = {}, {}, {}
    for record in records:
        key, value = record.key, record.value
        match record.topic:
            case "rates":
                rates[key] = value
            case "orders" | "payments" if record.delay_s > GRACE_S:
                yield Expected("unmatched", key, value, record.written_s)
            case "orders":
                orders[key] = record
            case "payments" if record.time_s <= orders[key].time_s + PAY_WITHIN_S:
                rate = rates[orders[key].value["currency"]]
                yield Expected("booked", key, value * rate, record.written_s)
                timers[key] = Expected(
                    "overdue", key, value, record.time_s + SHIP_WITHIN_S + GRACE_S
                )
            case "shipments" if key in timers and record.time_s < timers[key].due_s:
                del timers[key]
    yield from timers.values()
