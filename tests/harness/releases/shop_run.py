"""Runs `shop_app` on workers of two releases while a thread sends orders, and knows its results."""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import UNLIMITED_RETENTION
from harness.releases.checkouts import python_path
from harness.sinks.fault_run import FORBIDDEN_LOG_TEXTS
from harness.waiting import until
from harness.workers.app_workers import Worker
from harness.workers.fork_server import script

T0_MS = 1_700_000_000_000
"""So long ago that a pause of the producer on a busy machine advances no watermark."""
STEP_MS = 5
QUERY_INTERVAL_S = 1
FLUSH_INTERVAL_S = 0.05
BACKLOG_ORDERS_MAX = 10_000
PAID_AFTER_ORDERS = 200
ORDERS_PER_VISIT = 1_000
COUNT_BY_KIND = "SELECT kind, count(*) FROM results GROUP BY kind"

# Workers of tests are forks of a process that has imported the present version.
RESTART = "import os, sys; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"


def build_order(n):
    """Two groups of users take turns, so that sessions end and begin again."""
    return {"shop": f"s{n % 11}", "user": f"u{n // ORDERS_PER_VISIT % 2}-{n % 23}", "cents": n}


def is_paid(n):
    return n % 7 != 0


def compute_rows(order_count):
    rows, windows, sessions, counts = Counter(), Counter(), Counter(), Counter()
    for n in range(order_count):
        shop, user, cents = build_order(n).values()
        windows[f"{shop} {(T0_MS + n * STEP_MS) // 2000 * 2}"] += cents
        sessions[user, n // ORDERS_PER_VISIT] += cents
        if is_paid(n) and n + PAID_AFTER_ORDERS < order_count:
            counts[user] += 1
            rows.update([("charge", user, cents), ("count", user, counts[user])])
        else:
            rows["unpaid", f"o{n}", cents] += 1
    rows.update(("window", name, cents) for name, cents in windows.items())
    rows.update(("session", user, cents) for (user, _), cents in sessions.items())
    return rows


class ReleaseWorker(Worker):
    def command(self, program, environ):
        return ["restart.py", script("onceflow"), "worker", program, *environ["OPTIONS"].split()]


class ShopRun:
    def __init__(self, bootstrap, database, directory, delivery):
        self.workers, self._started, self._rows = {}, [], Counter()
        self._database, self._directory = database, directory
        self._config = {"bootstrap.servers": bootstrap}
        self._app_id = f"shop{uuid.uuid4().hex[:8]}"
        self._environ = {
            "APP": self._app_id,
            "BROKER": f"onceflow://{bootstrap}",
            "DSN": database.dsn(),
            "DELIVERY": delivery,
            "ONCEFLOW_HTTP": "off",
            "ONCEFLOW_LOG_FORMAT": "json",
        }
        self._sender, self._stop, self._order_count = ThreadPoolExecutor(1), threading.Event(), 0

    def __enter__(self):
        (self._directory / "restart.py").write_text(RESTART)
        self._database.sql("CREATE TABLE results (kind text, name text, number bigint)")
        admin = AdminClient(self._config)
        names = [f"{self._app_id}-{e}" for e in ("orders", "payments", "charges", "reports")]
        topics = [NewTopic(name, 4, config=UNLIMITED_RETENTION) for name in names]
        for each in admin.create_topics(topics).values():
            each.result()
        self._sending = self._sender.submit(self._send_orders)
        return self

    def __exit__(self, *_):
        self._stop.set()
        for worker in self._started:
            worker.kill()
        self._sender.shutdown()

    def _send_orders(self):
        options = {"enable.idempotence": True, "max.in.flight": 1, "partitioner": "murmur2_random"}
        producer = Producer(self._config | options)

        def send(topic, order, value, n):
            name, at_ms = f"{self._app_id}-{topic}", T0_MS + n * STEP_MS
            producer.produce(name, json.dumps(value), f"o{order}", timestamp=at_ms)

        started_s = time.monotonic()
        while not self._stop.wait(FLUSH_INTERVAL_S):
            end = min(
                int((time.monotonic() - started_s) * 1000 / STEP_MS),
                self._order_count + PAID_AFTER_ORDERS,  # No payment may overtake its order.
                self._rows["charge"] + self._rows["unpaid"] + BACKLOG_ORDERS_MAX,
            )
            for n in range(self._order_count, end):
                send("orders", n, build_order(n), n)
                if (paid := n - PAID_AFTER_ORDERS) >= 0 and is_paid(paid):
                    send("payments", paid, paid, n)
            producer.flush()
            self._order_count = end

    def start(self, name, sources, options=""):
        """Start a worker with the onceflow in the directory ``sources``."""
        own = {"PYTHONPATH": python_path(sources), "SOURCES": str(sources), "OPTIONS": options}
        program, place = "harness.releases.shop_app:app", self._directory
        worker = ReleaseWorker(name, place, self._environ | own, program=program, place=place)
        self.workers[name] = worker
        self._started.append(worker)
        return worker

    def catch_up(self):
        """Wait until each worker has tasks, and the results of all kinds have passed that time."""
        for worker in self.workers.values():
            worker.wait_log("task_running")
        due = Counter(kind for kind, *_ in compute_rows(self._order_count).elements())

        def has_caught_up():
            time.sleep(QUERY_INTERVAL_S)
            assert not self._sending.done(), self._sending.exception()
            assert all(each.running for each in self.workers.values())
            self._rows = Counter(dict(self._database.sql(COUNT_BY_KIND)))
            return self._rows >= due

        until(has_caught_up, lambda: "\n---\n".join(e.tail() for e in self.workers.values()))

    def finish(self, sources):
        """End the input, close the last windows with a bounded run, and compare all rows."""
        self._stop.set()
        self._sending.result()
        for worker in self.workers.values():
            worker.terminate()
        for worker in self.workers.values():
            assert worker.wait() == 0, worker.tail()
        last = self.start(min(self.workers), sources, "--until-end")
        assert last.wait() == 0, last.tail()
        found = Counter(map(tuple, self._database.sql("SELECT * FROM results")))
        expected = compute_rows(self._order_count)
        print(f"{self._order_count} orders, {found.total()} rows")
        lost, surplus = sorted(expected - found), sorted(found - expected)
        assert (lost[:20], surplus[:20]) == ([], []), f"{len(lost)} lost, {len(surplus)} surplus"
        lines = [line for worker in self._started for line in worker.log().splitlines()]
        assert not [line for line in lines if any(text in line for text in FORBIDDEN_LOG_TEXTS)]
