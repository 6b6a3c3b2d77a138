"""The programs of bench_order.py. They keep a balance and send it for each record."""

import os

import onceflow

NAME, PROGRAM, ORDER = os.environ["BENCH_ORDER"].split()

app = onceflow.App(f"{NAME}-{ORDER}", topic_partitions=4, web_enabled=False)
first, second, out = (
    app.topic(f"{NAME}-{each}", key_type=str, value_serializer="json") for each in ("a", "b", ORDER)
)
balances = app.Table("balances", default=int, per_partition=True)  # The bench places keys.


async def book(stream):
    async for payment in stream:
        account = payment["account"]
        balances[account] = balance = balances[account] + payment["cents"]
        await out.send(key=account, value={"at": payment["at"], "balance": balance})


inputs = [first, second] if PROGRAM == "merge" else [app.group_by(first, "account", name="account")]
for number, topic in enumerate(inputs):
    app.agent(topic, name=f"book-{number}", order=ORDER)(book)
