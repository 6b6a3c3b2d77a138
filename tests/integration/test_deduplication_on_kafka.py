"""`Stream.deduplicate` on a real Kafka: a killed worker, a restore and a rescale."""

from __future__ import annotations

import json
import time

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

SOURCE = """
    payments = app.topic(app.conf.id + "-in", key_type=str, value_serializer="json")
    booked = app.topic(app.conf.id + "-booked", value_serializer="json", partitions=1)
    counts = app.Table("counts", default=int)

    @app.agent(payments, name="anywhere")
    async def anywhere(stream):
        async for account, payment in stream.deduplicate("id", within=3600).items():
            counts[account] += 1
            await booked.send(value=["anywhere", payment["id"], account, counts[account]])

    @app.agent(payments, name="per_key")
    async def per_key(stream):
        async for account, payment in stream.deduplicate("id", within=3600, scope="key").items():
            await booked.send(value=["per_key", payment["id"], account, 0])
"""
ACCOUNTS = 40


class Shop(AppWithWorkers):
    def __init__(self, folder, kafka, app_id):
        # The default partition count differs from that of the input.
        super().__init__(folder, kafka, app_id, SOURCE, 3)
        self.source, self.pairs = self.topic(f"{app_id}-in", 2), set()

    def publish(self, ids, shift, partitions):
        """Send each id twice under one account, which ``shift`` selects."""
        pairs = [(n, f"account-{(n + shift) % ACCOUNTS}") for n in ids]
        self.pairs.update(pairs)
        now_ms = int(time.time() * 1000)
        rows = [
            (key.encode(), b'{"id": %d}' % n, partition_for(key.encode(), partitions), now_ms)
            for n, key in pairs * 2
        ]
        self.program.send(self.source, rows)

    def wait_for_results(self):
        wanted = len(self.pairs) + len({n for n, _ in self.pairs})
        self.program.wait_values(f"{self.app_id}-booked", wanted)
        until(self.has_read_all, self.program.tails)

    def has_read_all(self):
        return json.loads(self.run("lag", "APP", "-o", "json")[1])["lag"] == 0


def test_each_id_is_booked_once_across_a_kill_a_restore_and_a_rescale(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(shop := Shop(tmp_path, kafka, unique("deduplicate")))
        shop.publish(range(300), 0, 2)
        killed = shop.program.start("first")
        shop.program.wait_values(f"{shop.app_id}-booked", 1)
        shop.publish(range(200, 600), 1, 2)
        killed.kill()
        worker = shop.program.start("with-empty-directory")
        shop.publish(range(600), 0, 2)
        shop.wait_for_results()
        assert worker.stop() == 0, worker.tail()

        shop.build_document(
            "rescale", "APP", f"{shop.source}=4", "--producers-stopped", "--execute"
        )
        shop.publish(range(700), 0, 4)
        shop.program.start("rescaled")
        shop.wait_for_results()
        rows = [json.loads(row[2]) for row in shop.program.read(f"{shop.app_id}-booked")]

    assert sorted((n, key) for by, n, key, _ in rows if by == "per_key") == sorted(shop.pairs)
    assert sorted(n for by, n, _, _ in rows if by == "anywhere") == [*range(700)]
    for account in {key for _, key in shop.pairs}:
        counts = [count for by, _, key, count in rows if (by, key) == ("anywhere", account)]
        assert counts == [*range(1, len(counts) + 1)]
