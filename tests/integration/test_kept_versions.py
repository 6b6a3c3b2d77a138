"""Declared classes, state history, a paused agent and blue/green versions of 0.1.3 continue.

The archive of 0.1.3 has the files of a broker and of workers that were killed while the
programs in ``kept/0.1.3`` ran. ``storekeep`` had got 1,500 sales and 150 notes, and its
agent ``later`` was paused after 100 notes. Two applications of ``versionkeep`` had got 1,000 orders
each. The results from before and after the upgrade add up to what plain Python computes.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from harness.releases.archived_programs import counted, open_archive

pytestmark = [pytest.mark.kafka, pytest.mark.long]

T0_S = 1_767_225_600
USERS, SALES, NOTES, ORDERS = 12, 1900, 150, 1600
AFTER_600_SALES = "2026-12-26T02:38:44Z"


@pytest.fixture(params=["stores", "changelogs"])
def archive(request, tmp_path):
    with open_archive("0.1.3", tmp_path, request.param) as opened:
        yield opened


def user_of(n):
    return f"u{n % USERS}"


def time_of(n):
    """One second per record, a pause after every 50, and up to 4 s of disorder."""
    return T0_S + 5 + n + 40 * (n // 50) - n * 3 % 5


def price_of(n):
    return Decimal(f"{n % 90}.{n % 100:02}")


def payment_delay_s(n):
    return n * 7 % 80


def send_sales(archive, numbers):
    """Send these sales, and the orders and payments of the same period."""

    def sale(n):
        at = datetime.fromtimestamp(time_of(n), UTC).isoformat()
        return {"n": n, "user": user_of(n), "price": str(price_of(n)), "at": at}

    archive.send("sales", [(user_of(n), sale(n), 0) for n in numbers])
    archive.send("orders", [(f"k{n}", n, T0_S + n) for n in numbers if n % 7])
    paid = sorted((n + payment_delay_s(n), n) for n in range(numbers.stop) if n % 5)
    archive.send("payments", [(f"k{n}", -n, T0_S + at_s) for at_s, n in paid if at_s in numbers])


def windows(count, size_s):
    """The sums of the first numbers, as ``[user, start, sum]``."""
    sums = Counter()
    for n in range(count):
        sums[user_of(n), time_of(n) // size_s * size_s] += n
    return [[*key, value] for key, value in sums.items()]


def sessions(gap_s):
    for user in range(USERS):
        found = []
        for at_s in sorted(map(time_of, range(user, SALES, USERS))):
            if not found or at_s - found[-1][-1] > gap_s:
                found.append([])
            found[-1].append(at_s)
        yield from ([user_of(user), times_s[0], len(times_s)] for times_s in found)


def typed_entries():
    """What the agent reads from its tables of declared classes after each sale."""
    for n in range(SALES):
        own = range(n % USERS, n + 1, USERS)
        total = [str(sum(map(price_of, own))), len(own)]
        span = [float(time_of(own[0])), 1.5 * len(own), sorted({m % 5 for m in own})]
        yield [n, *total, *span, own[0], n, sum(own)]


def pairs():
    for n in range(SALES):
        order = n if n % 7 else None
        payment = -n if n % 5 and n + payment_delay_s(n) < SALES else None
        is_match = payment_delay_s(n) <= 60
        found = [[order, payment]] if is_match else [[order, None], [None, payment]]
        yield from (each for each in found if each != [None, None])


def sink_rows():
    """The minutes that the next minute did not delete."""
    sums = {(user, start_s): value for user, start_s, value in windows(SALES, 60)}
    for (user, start_s), value in sums.items():
        if sums.get((user, start_s + 60), 1) % 3:
            yield f"{user}@{start_s}", float(start_s), value


def test_the_state_history_of_an_earlier_version_can_be_read_and_audited(archive):
    totals = archive.entries(f"storekeep:app totals --at {AFTER_600_SALES}")
    assert {key: (Decimal(row["amount"]), row["count"]) for key, row in totals.items()} == {
        user_of(user): (sum(map(price_of, range(user, 600, USERS))), 50) for user in range(USERS)
    }
    # The killed worker had not yet closed all that was due, which is no difference.
    plain = ("totals", "spans", "extremes", "waited", "noted")
    audit = archive.document("audit storekeep:app --last 9999d", codes=(0, 1))
    assert (audit["differences"], audit["unsteady"]) == ([], [])
    assert {audit["rows"][name] for name in plain} == {USERS}


def test_declared_classes_and_a_paused_agent_of_an_earlier_version_continue(archive):
    send_sales(archive, range(1500, SALES))
    worker = archive.start("worker storekeep:app")
    archive.wait_for("typed", SALES, [worker])
    assert sorted(archive.values("noted")) == [n for n in range(100) if n % 40 != 7]
    worker.kill()
    archive.run("agent resume storekeep:app later")
    archive.run("worker storekeep:app --until-end")
    expected = {
        "noted": (n for n in range(NOTES) if n % 40 != 7 or n < 100),
        "typed": typed_entries(),
        "minutes": windows(SALES, 60),
        "tens": windows(SALES, 600),
        "visits": sessions(30),
        "many": sessions(2),
        "fired": (n for n in range(SALES) if (n + USERS) % 5 or n + USERS >= SALES),
        "pairs": pairs(),
        "late": (),
    }
    for topic, values in expected.items():
        assert counted(archive.values(topic)) == counted(values), topic
    assert sorted(archive.values("keep-store-dead-letter", 1)) == [*range(7, NOTES, 40)]
    with closing(sqlite3.connect(archive.directory / "rows.db")) as database:
        rows = [
            (key, datetime.fromisoformat(start).timestamp(), int(Decimal(amount) * 100))
            for key, start, amount in database.execute("SELECT id, start, amount FROM minutes")
        ]
    assert counted(rows) == counted(sink_rows())


@pytest.mark.parametrize(
    ("name", "roles", "command", "active"),
    [
        ("keep-follow", ["active", "standby"], "cutover", {0: 1, 1300: 2}),
        ("keep-switched", ["inactive", "active"], "rollback", {0: 1, 700: 2, 1300: 1}),
    ],
    ids=["cutover", "rollback"],
)
def test_blue_green_versions_of_an_earlier_version_keep_their_roles(
    archive, name, roles, command, active
):
    """``active`` has the version that must answer the orders from each number on."""

    def version(number):
        return {"NAME": name, "VERSION": str(number), "data": f"{name}-{number}"}

    def worker_of(number, options=""):
        follows = f"--after {name} --renamed spent=total" if number == 2 else ""
        return archive.start(f"worker versionkeep:app {follows} {options}", **version(number))

    def process(numbers):
        archive.send(f"{name}-orders", [(user_of(n), n, time_of(n)) for n in numbers])
        archive.wait_for(f"{name}-results", numbers.stop, workers)

    workers = [worker_of(1), worker_of(2)]
    process(range(1000, 1300))
    versions = archive.document("upgrade status versionkeep:app", **version(2))["versions"]
    found = {each["app"]: each["role"] for each in versions}
    assert [found[name], found[f"{name}-v2"]] == roles
    archive.run(f"upgrade {command} versionkeep:app --execute", **version(2))
    process(range(1300, ORDERS))
    last = active[1300]
    assert [each.stop() for each in workers] == [0, 0]
    assert worker_of(last, "--until-end").wait() == 0
    assert counted(archive.values(f"{name}-results")) == counted(
        [active[max(at for at in active if at <= n)], n, sum(range(n % USERS, n + 1, USERS))]
        for n in range(ORDERS)
    )
    closed = (each[1:] for each in archive.values(f"{name}-closed"))
    assert counted(closed) == counted(windows(ORDERS, 60))
    groups = 5 if last == 1 else 7
    assert archive.entries("versionkeep:app groups", **version(last)) == {
        f"g{group}": sum(range(group, ORDERS, groups)) for group in range(groups)
    }
