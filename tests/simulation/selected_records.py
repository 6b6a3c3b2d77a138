"""Operations on an application whose topic has two event types, which ``select=`` tells apart."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, Shop, topic

RESCALE = "rescale MODULE:APP payments=4 --execute --producers-stopped"


def has_type(name):
    return lambda _, headers: headers.get("type") == name


def declare(app, *, is_grouped):
    """Neither declaration can decode the other's records."""
    payments = app.topic("payments", key_type=str, value_type=int, select=has_type(None))
    notes = app.topic("payments", key_type=str, value_type=dict, select=has_type(b"note"))
    balance, latest = app.Table("balance", default=int), app.Table("latest")
    totals, noted = topic(app, "totals"), topic(app, "noted")
    latest.follow(notes)
    if is_grouped:
        notes = app.group_by(notes, lambda note: note["card"], name="by-card")

    @app.agent(payments, name="book")
    async def book(stream):
        async for card, cents in stream.items():
            balance[card] += cents
            await totals.send(key=card, value=balance[card])
            await noted.send(key="lookup", value=[cents, latest[card]["number"]])

    @app.agent(notes, name="note")
    async def note(stream):
        async for each in stream:
            await noted.send(key=each["card"], value=each["number"])


def send_round(shop, number):
    for card in CARDS:
        value = b'{"card": "%b", "number": %d}' % (card.encode(), number)
        shop.kafka.append("payments", card.encode(), value, headers=[("type", b"note")])
    shop.sleep(1)
    shop.pay()


def expect(shop, rounds):
    """Each round has a result for each note, and its payments look up that note."""
    shop.sleep(10)
    found = shop.read("noted")
    notes = Counter(each for each in found if each[0] != "lookup")
    assert notes == Counter((card, number) for card in CARDS for number in rounds), notes
    lookups = sorted(value for key, value in found if key == "lookup")
    assert lookups == [[10**number, number] for number in sorted(rounds) for _ in CARDS], lookups
    assert dict(shop.read("totals")) == shop.expected
    assert len(shop.read("totals")) == len(rounds) * len(CARDS)


def rescale(shop):
    send_round(shop, 2)
    shop.stop()
    shop.run(f"{RESCALE} --record-key balance=same --record-key latest=same")
    send_round(shop, 3)
    shop.start()
    shop.start(shop.add_machine())
    send_round(shop, 4)
    expect(shop, [1, 2, 3, 4])


def restore(shop):
    command = save(shop)
    send_round(shop, 2)
    shop.stop()
    shop.run(command)
    shop.start(shop.add_machine())
    send_round(shop, 3)
    expect(shop, [1, 2, 2, 3])


def run_scenario(case: str) -> None:
    name, *words = case.split()

    def play():
        shop = Shop(simulation, patch)
        simulation.is_expected_exit = lambda _: False
        shop.kafka.create_topic("noted", 1)
        shop.deploy(partial(declare, is_grouped="grouped" in words))
        shop.start()
        send_round(shop, 1)
        {"rescale": rescale, "restore": restore}[name](shop)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        simulation.run(play)
        assert not simulation.problems, simulation.problems
