"""Tickets are classified by a slow service, beside a fast counter on the same topic.

The call needs the customer's previous label, so the agent runs concurrently in key order.
"""

from collections import Counter

from acceptance.model import Expected, Record
from acceptance.service import choose_label

INPUTS = {"tickets": None, "plans": None}
OUTPUTS = ("labels", "counts")
DEPENDENCY = "service"
INTERVAL_S = 4


def declare(app, service):
    def topic(name):
        return app.topic(name, key_type=str, value_serializer="json")

    tickets, labels, counts = topic("tickets"), topic("labels"), topic("counts")
    plans = app.Table("plans").follow(topic("plans"))
    last_label = app.Table("last-label", default=str)
    opened = app.Table("opened", default=int)

    @app.agent(tickets, concurrency=20, in_order="key", on_error="wait")
    async def classify(stream):
        async for customer, ticket in stream.items():
            label = await service.classify(ticket, last_label[customer])
            last_label[customer] = label
            await labels.send(key=customer, value=label)

    @app.agent(tickets, after=[plans])
    async def count(stream):
        async for customer, _ in stream.items():
            opened[customer] += 1
            await counts.send(key=customer, value=[opened[customer], plans.get(customer)])


def reference(key, time_s):
    yield Record(time_s, "plans", key, f"plan {key}")


def traffic(number, keys, time_s):
    yield Record(time_s, "tickets", keys[number // 2 % 12], number)


def expect(records):
    plans, labels, opened = {}, {}, Counter()
    for record in records:
        customer = record.key
        if record.topic == "plans":
            plans[customer] = record.value
            continue
        labels[customer] = choose_label(record.value, labels.get(customer, ""))
        opened[customer] += 1
        yield Expected("labels", customer, labels[customer], record.written_s, needs_call=True)
        yield Expected("counts", customer, [opened[customer], plans[customer]], record.written_s)
