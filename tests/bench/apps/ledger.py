"""Balances of accounts, in two versions for a blue/green upgrade.

onceflow worker bench.apps.ledger:app
"""

from __future__ import annotations

import os

import onceflow

NAME, VERSION = os.environ["BENCH_GROUP"], int(os.environ["BENCH_VERSION"])

app = onceflow.App(
    NAME,
    version=VERSION,
    upgrade_from=NAME if VERSION > 1 else None,
    broker=os.environ["BENCH_BROKER"],
    datadir="data",
    topic_partitions=4,
    web_enabled=False,
    http="off",
)
openings = app.topic(f"{NAME}-openings", key_type=bytes, value_serializer="raw")
payments = app.topic(f"{NAME}-payments", key_type=bytes, value_serializer="raw")
receipts = app.topic(f"{NAME}-receipts", key_type=bytes, value_serializer="raw")
balances = app.Table("balances", key_type=bytes, default=int)


@app.agent(openings)
async def open_accounts(stream):
    """Store the opening balance of each account."""
    async for batch in stream.batches():
        for account, cents in zip(batch.keys, batch.values, strict=True):
            balances[account] = int(cents)


@app.agent(payments)
async def book(stream):
    """Answer each payment with this version, the payment's number and the new balance."""
    async for account, payment in stream.items():
        number, cents = payment.split()
        balances[account] = balance = balances[account] + int(cents)
        await receipts.send(key=account, value=b"%d %s %d" % (VERSION, number, balance))
