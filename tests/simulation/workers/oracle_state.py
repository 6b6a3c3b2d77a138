"""What must be true of the workers' stores and of the sinks once all input has been processed."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.simulation.simulation import GuaranteeViolation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.state.ttl_codec import INDEX_END
from onceflow.state.ttl_index import ttl_index_name, unpack_index_entry
from simulation.workers.ledger import Ledger
from simulation.workers.library import SENTINEL, is_rejected_by_outbox
from simulation.workers.model import KEYS, MODELLED_STEPS, PLAIN_TABLES, Plan, Sink, Step
from simulation.workers.oracle import Processed, check_table, compare, table_writes, tags_for
from simulation.workers.oracle_joins import latest_records, version_at
from simulation.workers.oracle_ttl import expiry_tags_for
from simulation.workers.versions import common_name

Stores = dict[str, dict[Any, Any]]
"""The entries of each table."""


async def read_stores(app: Any) -> Stores:
    """Return the entries that a worker's own stores have."""
    stores = {
        common_name(name): dict(e for e in table.items() if f"{SENTINEL}-" not in str(e))
        for name, table in app.tables.items()
        # "tables" is the internal state of the table-table join.
        if not name.startswith(("tables", *MODELLED_STEPS))
    }
    for source in get_runtime(app).state_registry.list_tables():
        if source.kind.ttl_ms is not None:
            stores[ttl_index_name(common_name(source.name))] = _read_ttl_keys(source)
        elif source.name.startswith(Step.BALANCE):  # Views and tasks read single keys.
            name = common_name(source.name)
            stores[name] = {key: source[key] for key in stores[name]}
    return stores


def _read_ttl_keys(table: Any) -> dict[tuple[int, str, bytes], None]:
    """Return the stored keys of a table and of its TTL index. ``items()`` hides expired rows."""
    index, found = ttl_index_name(table.name), list[tuple[int, str, bytes]]()
    for number, part in table.parts.items():
        found += [(number, table.name, key) for key in part.store.scan_keys(table.name)]
        for entry in part.store.scan(index, None, INDEX_END):
            found += [(number, index, key) for key in unpack_index_entry(*entry)]
    return dict.fromkeys(each for each in found if f"{SENTINEL}-".encode() not in each[2])


def merge_stores(plan: Plan, workers: list[Stores]) -> tuple[Stores, list[GuaranteeViolation]]:
    """Combine the partitions of all workers, and check that global tables are alike on all."""
    merged: Stores = {}
    problems = []
    replicated = plan.tables_of(Step.GLOBAL)
    for stores in workers:
        for name, entries in stores.items():
            known = merged.setdefault(name, dict(entries) if name in replicated else {})
            if name in replicated and entries != known:
                problems.append(
                    GuaranteeViolation("global: replicas differ", f"{entries} and {known}")
                )
            elif name not in replicated and known.keys() & entries.keys():
                problems.append(
                    GuaranteeViolation("store: key on two workers", f"{name}: {entries}")
                )
            known |= entries
    return merged, problems


def check_stores(
    ledger: Ledger, processed: Processed, stores: Stores
) -> Iterator[GuaranteeViolation]:
    """Check the tables without windows, and that no window, timer or join state is left."""
    plan, with_ttl = ledger.plan, tuple(ledger.plan.ttl_tables)  # Other oracles check these.
    unchecked = {name: each for name, each in stores.items() if not name.startswith(with_ttl)}
    for step in (*PLAIN_TABLES, Step.SET):
        for table, writes in table_writes(processed, step).items():
            for problem in check_table(ledger, step, table, writes, unchecked.pop(table, {})):
                yield GuaranteeViolation(f"store of {problem.kind}", problem.detail)
    for table in plan.tables_of(Step.DOWNSTREAM):
        del unchecked[f"{table}_total"]  # Nothing closes its last window.
    for table, expected in _followed_tables(plan).items():
        if table in unchecked:
            found = {key: value["id"] for key, value in unchecked.pop(table).items()}
            yield from compare("store of a followed table", found.items(), expected.items())
    for table, entries in unchecked.items():
        if entries and not table.startswith(Step.EXPIRING):
            yield GuaranteeViolation("store: expired state is left", f"{table}: {entries}")


def _followed_tables(plan: Plan) -> dict[str, dict[str, str]]:
    left = plan.table_join.left if plan.table_join else "left"
    tables = {
        table: {key: record.id for key, record in latest_records(plan, topic).items()}
        for table, topic in {"latest": "right", "right_table": "right", "left_table": left}.items()
    }
    changes = [each for each in plan.records if each.topic == "right"]
    versions = {key: version_at(changes, key, float("inf")) for key in KEYS}
    return tables | {"versions": {key: found for key, found in versions.items() if found}}


def check_sinks(
    ledger: Ledger, processed: Processed, databases: dict[Sink, SimulatedDatabase], directory: Path
) -> Iterator[GuaranteeViolation]:
    """Check that each sink has each row once, and that no transaction is in doubt."""
    for sink in ledger.plan.sinks:
        if sink in databases:
            found = [row["tag"] for row in databases[sink].rows]
            if prepared := databases[sink].prepared:
                yield GuaranteeViolation(f"{sink} sink: transaction in doubt", str(prepared))
        elif sink is Sink.SQLITE:
            found = _sqlite_tags(directory / "rows.db")
        elif sink is Sink.FILES:
            paths = sorted((directory / "files").glob("*.jsonl"))
            found = [json.loads(line)["tag"] for p in paths for line in p.read_text().splitlines()]
        else:
            found = [json.loads(each.value)["tag"] for each in ledger.topic("yielded")]
        expected = [*tags_for(sink, processed), *expiry_tags_for(sink, ledger)]
        if sink is Sink.OUTBOX:
            rejected = [tag for tag in expected if is_rejected_by_outbox(ledger.plan, tag)]
            yield from compare("dead letters of the outbox", ledger.rejected_rows, rejected)
            found += rejected
        yield from compare(f"{sink} sink", found, expected)


def _sqlite_tags(path: Path) -> list[str]:
    with closing(sqlite3.connect(path, timeout=0)) as connection:
        has_table = connection.execute("select 1 from sqlite_master where name = 'rows'").fetchall()
        return [tag for (tag,) in connection.execute("select tag from rows")] if has_table else []
