"""``onceflow txn`` on a real Kafka and a real sink: listing, resolving, rejecting and recording."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.commands.command_line import run_command
from harness.commands.operated_app import running_coordinator
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.cli.shared_options import now_ms
from onceflow.coordinator.messages import Leased, TxnLogCommand
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks.gid import Scope
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import find_running_coordinator
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.transport.addresses import parse_address

pytestmark = pytest.mark.kafka

OWNER = Incarnation("-dead_worker")

PROGRAM = """
import onceflow
from harness.sinks.sqlite_participant import SqliteParticipant

app = onceflow.App({app!r}, broker={broker!r}, datadir={datadir!r})
sink = SqliteParticipant({rows!r}, name="rows")

@app.agent(app.topic({topic!r}), sink=[sink])
async def copy(stream):
    async for value in stream:
        yield {{"value": value}}
"""


class Shop:
    """An application of which no worker runs, with branches that a dead one left."""

    def __init__(self, folder, kafka, unique):
        self.folder = folder
        self.app_id = unique("shop")
        self.topic = unique("in")
        self.rows = str(folder / "rows.db")
        self.bootstrap = kafka.bootstrap
        self.numbers = itertools.count()
        admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
        for made in admin.create_topics([NewTopic(self.topic, 2, 1)]).values():
            made.result()
        self.scope = Scope.of(admin.list_topics(timeout=600).cluster_id, self.app_id)
        self.sink = SqliteParticipant(self.rows, name="rows")
        self.sink.open(self.scope)

    def commit_marker(self, last_epoch):
        """Commit offsets as the dead worker's last transaction did."""
        text = CommitMarker(OWNER, CommitEpoch(last_epoch), CommitEpoch(last_epoch)).encode()
        consumer = Consumer({"bootstrap.servers": self.bootstrap, "group.id": self.app_id})
        try:
            at = [TopicPartition(self.topic, number, 5, text) for number in range(2)]
            consumer.commit(offsets=at, asynchronous=False)
        finally:
            consumer.close()

    def prepare(self, commit_epoch):
        branch = BranchId(OWNER, CommitEpoch(commit_epoch))
        self.sink.prepare(branch, [self.sink.encode({"value": commit_epoch})])

    def hold_lease(self, told_unix_ms):
        """Tell the record that the worker lives; its log lets the lease run for ten minutes."""

        async def tell():
            directory = self.folder / "data" / "coordinator"
            address = parse_address(find_running_coordinator(directory))
            token = ensure_token_file(directory).read_text().strip()
            async with CoordinatorClient(
                ClientOptions("onceflow", [address], token=token)
            ) as client:
                lease = Leased(OWNER, "w-0", "host", 4, 600_000)
                told = TxnLogCommand(self.scope.scope, self.app_id, told_unix_ms, [lease])
                await client.submit_changes(told)

        asyncio.run(tell())

    def txn(self, *arguments, told=None):
        """Run a command; return its exit code, document and talk. ``APP`` is the application."""
        module = f"shop_{self.app_id.replace('-', '_')}_{next(self.numbers)}"
        broker = "onceflow://" + self.bootstrap
        (self.folder / f"{module}.py").write_text(
            PROGRAM.format(
                app=self.app_id,
                broker=broker,
                datadir=str(self.folder / "data"),
                rows=self.rows,
                topic=self.topic,
            )
        )
        words = [f"{module}:app" if word == "APP" else word for word in arguments]
        if "--timeout" not in words:
            words.append("--timeout=600")  # patience with a machine that does much else
        return run_command("txn", *words)

    def build_document(self, *arguments):
        code, out, err = self.txn(*arguments, "-o", "json")
        assert code == 0, err
        return json.loads(out)


@pytest.fixture
def shop(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    shop = Shop(tmp_path, kafka, unique)
    yield shop
    shop.sink.close()
    for name in [each for each in sys.modules if each.startswith("shop_")]:
        del sys.modules[name]


@pytest.fixture
def hosted(shop):
    with running_coordinator(shop.folder / "data"):
        yield shop


def test_transactions_of_a_dead_worker_are_listed_and_resolved_by_the_evidence(shop):
    shop.commit_marker(7)
    shop.prepare(7)
    with running_coordinator(shop.folder / "data"):
        found = shop.build_document("list", "--app", "APP")
        (left,) = found["transactions"]
        assert left == {
            "id": f"7@{OWNER}",
            "app": shop.app_id,
            "scope": shop.scope.scope,
            "incarnation": OWNER,
            "commit_epoch": 7,
            "standing": "open",
            "state": "not_recorded",
            "decision": "none",
            "age_s": None,
            "participants": ["rows"],
            "heuristics": [],
            "prepared_in": ["rows"],
            "is_proven": True,
        }
        assert (found["alarms"], found["last_alarms"]) == (0, [])

        shown = shop.build_document("show", f"7@{OWNER}", "--app", "APP")
        assert (shown["is_known"], shown["recorded"], shown["is_forgotten"]) == (True, [], False)
        evidence = shown["evidence"]
        assert [(each["partition"], each["with_participants"]) for each in evidence["markers"]] == [
            (0, 7),
            (1, 7),
        ]
        assert (evidence["prepared_in"], evidence["verdict"]) == (["rows"], "commit")
        assert evidence["marker_rows"] == {"rows": None}

        code, _, err = shop.txn("resolve", "APP", f"7@{OWNER}", "abort")
        assert code == 1
        assert "The evidence says commit" in err
        done = shop.build_document("resolve", "APP", f"7@{OWNER}", "commit", "--by=me")
        assert (done["done"], done["is_forced"], done["is_recorded"]) == (
            {"rows": "committed"},
            False,
            True,
        )
        assert shop.sink.branches() == []
        assert shop.sink.marker_row(OWNER).commit_epoch == 7

        shown = shop.build_document("show", f"7@{OWNER}", "--app", "APP")
        assert shown["recorded"][0]["decided_by"].startswith("me@")
        # Nothing is left to do, and to say so again is fine.
        assert shop.build_document("resolve", "APP", f"7@{OWNER}", "commit")["done"] == {}

    # The record is there when nobody hosts its group any more.
    again = shop.build_document("list", "--all", "--app", "APP")["transactions"]
    assert [(each["state"], each["decision"]) for each in again] == [("ended", "commit")]


def test_an_uncommitted_transaction_is_aborted_and_a_forced_commit_is_recorded(hosted):
    shop = hosted
    shop.commit_marker(7)
    shop.prepare(9)
    # By a clock that is ahead, so that it counts for as long as the command takes.
    shop.hold_lease(now_ms() + 60_000)
    code, _, err = shop.txn("resolve", "APP", f"9@{OWNER}", "abort")
    assert code == 1
    assert "still running (process 4 on host)" in err
    # Told a minute ago, and nobody let the time of the log go on since.
    shop.hold_lease(now_ms() - 60_000)
    code, _, err = shop.txn("resolve", "APP", f"9@{OWNER}", "commit")
    assert code == 1
    assert "The evidence says abort, not commit" in err
    assert len(shop.sink.branches()) == 1
    done = shop.build_document("resolve", "APP", f"9@{OWNER}", "commit", "--force", "--by=me")
    assert (done["done"], done["is_forced"]) == ({"rows": "committed"}, True)
    (kept,) = shop.build_document("list", "--app", "APP")["transactions"]
    assert (kept["standing"], kept["decision"]) == ("heuristic", "abort")
    (note,) = kept["heuristics"]
    assert (note["finding"], note["participant"]) == ("forced_commit", "rows")
    assert note["by"].startswith("me@")

    shop.prepare(11)
    done = shop.build_document("resolve", "APP", f"11@{OWNER}", "abort")
    assert done["done"] == {"rows": "rolled_back"}
    assert shop.sink.branches() == []
    code, out, _ = shop.txn("list", "--all", "--app", "APP")
    assert code == 0
    assert out.index(f"9@{OWNER}") < out.index(f"11@{OWNER}")
    code, out, _ = shop.txn("show", f"11@{OWNER}", "--app", "APP")
    assert code == 0
    assert "verdict: nothing_left" in out


def test_unknown_transactions_and_a_missing_coordinator_are_reported(hosted):
    shop = hosted
    code, _, err = shop.txn("show", f"3@{OWNER}", "--app", "APP")
    assert code == 1
    assert "not found in the coordinator's transaction log, in the sinks or in Kafka" in err
    code, _, err = shop.txn("show", "7-w", "--app", "APP")
    assert code == 2
    assert "EPOCH@INCARNATION" in err
    code, _, err = shop.txn("list")
    assert code == 2
    assert "No coordinator is configured" in err
    code, _, err = shop.txn("list", "--endpoints", "127.0.0.1:1", "--timeout", "0.5")
    assert code == 3
