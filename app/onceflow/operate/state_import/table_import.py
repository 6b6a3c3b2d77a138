"""Plans and executes an import. All calls do blocking I/O.

Planning reads the whole file and changes nothing. Executing follows a reset that keeps the tables:
it locks out the workers, writes the entries, and commits the offsets. A second run of a killed
import finds some of its entries in the table, and writes the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Any, Final

from onceflow.decisions.harms import list_accepted_harms
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.stored_facts import build_history_records, find_history
from onceflow.engine.metadata.upgrade_records import describe_stored_tables, find_role
from onceflow.engine.metadata.values import StateCorrection
from onceflow.engine.runtime.repartition_topic_names import load_stored_topology
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.kafka.changelog_reader import open_reader_pool
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.progress_reporting import PrintLine, pluralize, throttle_lines
from onceflow.operate.repair.changelog_check import survey_changelogs
from onceflow.operate.reset.planning import ResetPlan, join_refusals
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchRows, ScratchStore
from onceflow.operate.state_edit import describe_upgrade_caveat, find_editable_table
from onceflow.operate.state_import.cells import Row
from onceflow.operate.state_import.entries import ColumnChoice, EntryBuilder, infer_entry_types
from onceflow.operate.state_import.file_rows import FileOptions, RowFile, open_row_file
from onceflow.operate.state_import.placement import (
    InputPlacement,
    PlacementOptions,
    find_table_inputs,
)
from onceflow.operate.state_import.scalar_parsing import CellFormat, reject
from onceflow.operate.state_import.staging import (
    Entry,
    ExistingEntries,
    StagedEntries,
    check_key_types_match,
    sample_rows,
)
from onceflow.operate.state_import.start_offsets import ExportEnd, StartPlanner
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME
from onceflow.operate.stopped_app.inspection import read_app_state
from onceflow.operate.stopped_app.lockout import lock_out_workers
from onceflow.operate.stopped_app.missing_topics import create_missing_topics, predict_topics
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.public_names import repr_error
from onceflow.state.window_key_codec import to_record_key

_EXAMPLES_MAX: Final = 3
_PROGRESS_ROWS: Final = 4096
_RECORDED_KEY_BYTES_MAX: Final = 1000
_TOTALS: Final = frozenset({b"total", b"totals", b"grand total", b"sum", b"summe", b"gesamt"})


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """The options of ``onceflow state import``."""

    table: str
    file: FileOptions
    columns: ColumnChoice
    cells: CellFormat = field(default_factory=CellFormat)
    placement: PlacementOptions = field(default_factory=PlacementOptions)
    existing: ExistingEntries = ExistingEntries.REFUSE
    end: ExportEnd = field(default_factory=ExportEnd)
    accepted: frozenset[str] = frozenset()


class TableImport:
    """One import. Call `prepare`, and then `execute` unless it is a dry run.

    Attributes:
        plan: The offsets, and the reasons to refuse the import.
        examples: The first entries and the last one, with their keys and values as agents get them.
    """

    def __init__(
        self,
        app: Any,
        request: ImportRequest,
        in_doubt: Sequence[str],
        scratch: ScratchStore,
        report: PrintLine,
    ) -> None:
        self._app, self._request, self._scratch, self._report = app, request, scratch, report
        runtime = self._runtime = get_runtime(app)
        table = self._table = find_editable_table(runtime, request.table)
        table.validate_declaration()
        self._rows = ChangelogRowAccessor.for_source(table, report)
        self._codec = table.create_codec()
        load_stored_topology(runtime)
        self._topics = asyncio.run(predict_topics(app))
        self._count = self._topics[self._rows.topic]
        self._read = describe_topology(runtime).read_topics
        self._inputs = find_table_inputs(runtime, table, request.placement.topic, self._read)
        self._state = self._collect_state(in_doubt)
        self.warnings: list[str] = []
        self.examples: list[dict[str, Any]] = []
        self.placements: list[InputPlacement] = []
        self.staged: StagedEntries
        self.plan: ResetPlan

    def _collect_state(self, in_doubt: Sequence[str]) -> StoppedAppState:
        time_ms = self._request.end.time_ms
        return asyncio.run(read_app_state(self._app, in_doubt, self._read, time_ms))

    def prepare(self) -> None:
        """Validate every row, and plan the changes."""
        request, codec, state = self._request, self._codec, self._state
        asyncio.run(self._check_application())
        stored = [*self._load_table()]
        sample = [*sample_rows(stored)]
        keys = [codec.decode_key(each.key, each.row) for each in sample]
        pairs = [(key, codec.decode_value(e.row)) for key, e in zip(keys, sample, strict=True)]
        types = infer_entry_types(self._table, [each.key_type for each in self._inputs], pairs)
        staying = [(each.number, key) for each, key in zip(sample, keys, strict=True)]
        if request.existing is ExistingEntries.REPLACE:
            staying = []
        with open_row_file(request.file, request.columns.keys[0], request.cells) as file:
            build = EntryBuilder(self._table, types, request.columns, request.cells, file.delimiter)
            self.placements = [
                InputPlacement(
                    self._runtime,
                    each,
                    self._count,
                    request.placement,
                    state,
                    staying,
                    has_known_type=build.has_known_key_type,
                )
                for each in self._inputs
            ]
            self.staged = StagedEntries(self._scratch, codec, file, self._count)
            with closing(file.read_rows(build.is_imported)) as rows:
                key = self._stage_file(file, rows, build)
        build.check_types_were_used()
        check_key_types_match(request.table, key, [each for _, each in staying])
        report = throttle_lines(self._report)
        for step, _ in enumerate(self.staged.compare(stored, request.existing)):
            if not step % _PROGRESS_ROWS or not self.staged.samples:
                report(f"comparing with the table: {pluralize(self.staged.counts.total(), 'key')}")
        is_merge, counts = request.existing is ExistingEntries.MERGE, self.staged.counts
        has_known_keys = counts["changed"] + counts["unchanged"] > 0
        for placement in self.placements:
            placement.check_keys_match(key, is_correction=is_merge and has_known_keys)
            if self._count > 1 and not placement.agreement.matched:
                self.warnings.append(
                    f"No record of {placement.topic} confirms that its keys are those of the "
                    "file. Agents find an entry only for records with its key."
                )
        self.plan = self._plan_offsets(state)
        # A merge into existing state is a correction, which need not include the latest input.
        is_correction = is_merge and request.end == ExportEnd()
        written_ms = None if is_correction else int(request.file.path.stat().st_mtime * 1000)
        planner = self._create_planner(state)
        harms = asyncio.run(planner.find_harms(self.plan, written_ms))
        self.plan = replace(self.plan, harms=harms, accepted=request.accepted)
        self.warnings += list_accepted_harms(harms, request.accepted)

    async def _check_application(self) -> None:
        app, runtime, state, topic = self._app, self._runtime, self._state, self._rows.topic
        found = await runtime.clients.admin.describe_topics(self._topics)
        lost = {each.topic for each in state.made_again}
        if lost := lost | (state.known_topics & self._topics.keys()) - found.keys():
            raise ConfigError(
                f"The topic {min(lost)} was deleted since the application last ran. Nothing was "
                "changed. Recover from that first; see 'onceflow docs disaster-recovery'."
            )
        for each in self._inputs:
            if (count := self._topics.get(each.name, self._count)) != self._count:
                raise ConfigError(
                    f"{each.name} has {count} partitions, but {self._table.name} has "
                    f"{self._count}. Nothing was changed. See 'onceflow docs rescaling'."
                )
        if runtime.context.settings.predecessor and not state.kept:
            raise ConfigError(
                f"{app.conf.id} has yet to start as the successor of another version. Nothing was "
                "changed. Import into the active version, or after the cutover."
            )
        (await survey_changelogs(app, topic)).require_complete(app.conf.id)
        creator = runtime.topic_creator
        await runtime.history.predict(self._read)
        if state.kept and (caveat := await describe_upgrade_caveat(app, self._table.name)):
            self.warnings.append(caveat)
        creator.cache_topic_limits({topic: creator.plans[topic].config})
        if topic in found:
            creator.cache_topic_limits(await runtime.clients.features.fetch_topic_configs([topic]))

    def _load_table(self) -> Iterator[ScratchRows]:
        [changelog] = [each for each in self._state.changelogs if each.topic == self._rows.topic]
        with open_reader_pool(self._runtime.clients.config) as pool:
            for _, number in changelog.partitions if changelog.offsets else ():
                rows = self._rows.load_partition(pool, number, self._scratch)
                rows.delete([*self._rows.get_metadata_keys()])
                yield rows

    def _stage_file(
        self, file: RowFile, rows: Iterable[tuple[int, Row]], builder: EntryBuilder
    ) -> Any:
        """Stage all rows, and return the last key as the table would return it."""
        report, path, shown = throttle_lines(self._report), self._request.file.path, list[Entry]()
        for count, (line, row) in enumerate(rows, 1):
            try:
                key, entry = self._build_entry(builder, line, row)
            except Exception as error:  # The user's classes and functions may raise anything.
                is_clear = isinstance(error, ValueError | ConfigError)
                raise file.build_error(line, error if is_clear else repr_error(error)) from error
            self.staged.add(key, entry)
            shown[_EXAMPLES_MAX:] = [entry]
            if not count % _PROGRESS_ROWS:
                report(f"checking {path}: {pluralize(count, 'row')}")
        if not shown:
            raise ConfigError(f"{path} has no rows. Nothing was changed.")
        codec, last = self._codec, shown[-1]
        if file.delimiter and len(shown) > 1 and last.key.strip(b'":').lower() in _TOTALS:
            cause = "the last row looks like a total; remove it, or move it up if it is an entry"
            raise file.build_error(last.line, cause)
        self.examples = [
            {
                "line": file.locate(line)[1],
                "partition": number,
                "key": f"{codec.decode_key(key, row)!r:.100}",
                "value": f"{codec.decode_value(row)!r:.300}",
            }
            for line, number, key, row in shown
        ]
        return codec.decode_key(last.key, last.row)

    def _build_entry(self, builder: EntryBuilder, line: int, row: Row) -> tuple[Any, Entry]:
        key, store_key, stored = builder.build(row)
        limit = self._runtime.topic_creator.size_limits[self._rows.topic]
        is_large = len(store_key) + len(stored) > limit.safe_bytes
        if is_large and (excess := limit.describe_excess(store_key, stored)):
            reject(key, f"has an entry of {excess}")
        numbers = {each.place(key) for each in self.placements}
        if len(numbers) > 1:
            topics = " and ".join(each.topic for each in self.placements)
            reject(key, f"belongs to different partitions in {topics}; choose one with --topic")
        number = numbers.pop() if numbers else partition_for(to_record_key(store_key), self._count)
        return key, Entry(line, number or 0, store_key, stored)

    def _create_planner(self, state: StoppedAppState) -> StartPlanner:
        request, inputs = self._request, [each.name for each in self._inputs]
        return StartPlanner(self._runtime, request.table, inputs, request.end, state)

    def _plan_offsets(self, state: StoppedAppState) -> ResetPlan:
        request, counts = self._request, self.staged.counts
        plan = self._create_planner(state).plan(keeps_entries=counts["kept"] > 0)
        changed = counts["changed"] + counts["deleted"]
        if request.existing is not ExistingEntries.REFUSE or not changed + counts["kept"]:
            return plan
        refusal = (
            f"the table already has other entries ({changed:,} with another value, "
            f"{counts['kept']:,} not in the file): add --existing merge to overwrite only the "
            "file's keys, or --existing replace to delete the others too"
        )
        return replace(plan, refusals=[*plan.refusals, refusal])

    def check_allowed(self) -> None:
        """Raise `DataAtRisk` if anything blocks the import."""
        plan = self.plan
        if plan.list_refusals():
            raise DataAtRisk(
                f"{self._table.name} cannot be imported yet"
                f"{join_refusals(plan.refusals, plan.harms, plan.accepted)} Nothing was changed. "
                "See 'onceflow docs state-import'."
            )

    def execute(self) -> None:
        """Write the prepared changes."""
        self.check_allowed()
        asyncio.run(create_missing_topics(self._app, self._topics))
        # Reading the file may have taken long enough for a worker to start and stop.
        before, state = self._state, self._collect_state(())
        if any(state.committed.get(p) != at for p, at in before.committed.items()) or (
            self._count_writes(state) != self._count_writes(before)
        ):
            raise DataAtRisk(
                f"The state of {self._app.conf.id} changed while the file was read. Nothing was "
                "imported. Stop all workers, and run the command again."
            )
        self.plan = self._plan_offsets(state)
        self.check_allowed()
        self._store_facts(state)
        notes = [*self.plan.notes, *self._iter_corrections(state), *self._iter_definition(state)]
        plan = replace(self.plan, notes=notes, table_records=())
        with lock_out_workers(self._app, plan, self._report) as guarded:
            writer = ChangelogRowWriter(self._rows, guarded.write, self._report)
            report = throttle_lines(self._report)
            for number, rows in enumerate(self.staged.writes):
                writer.merge(number, rows.iter_batches())
                surplus = self.staged.deletions[number].iter_batches()
                writer.merge(number, ((keys, [None] * len(keys)) for keys, _ in surplus))
                report(f"wrote {number + 1} of {pluralize(self._count, 'partition')}")

    def _iter_definition(self, state: StoppedAppState) -> Iterator[MetadataRecord]:
        """Record the table's definition, unless it has state that was written under another."""
        stored, name, runtime = (
            describe_stored_tables(state.metadata),
            self._table.name,
            self._runtime,
        )
        if name not in stored.tables:
            own = build_table_definitions(runtime.context, runtime.state_registry)[name]
            described = Manifest({**stored.tables, name: own}, program=stored.program)
            yield kinds.STORED_TABLES.encode(None, described)

    def _count_writes(self, state: StoppedAppState) -> int:
        return sum(each.offsets for each in state.changelogs if each.topic == self._rows.topic)

    def _store_facts(self, state: StoppedAppState) -> None:
        """Record the facts under which the entries are encoded, unless a worker has done so."""
        runtime = self._runtime
        if runtime.offset_backup.is_enabled and find_history(state.metadata) is None:
            records = build_history_records(runtime.history.found)
            name = transactional_id(self._app.conf.id, RESET_WRITER_NAME)
            with CliTransactionWriter(runtime.clients.config, name) as writer:
                writer.take_over()
                writer.write([OutgoingRecord(runtime.offset_backup.topic, 0, *e) for e in records])

    def _iter_corrections(self, state: StoppedAppState) -> Iterator[tuple[bytes, bytes | None]]:
        """Record some entries as manual edits, so that a rebuild from the input is refused."""
        for key in self.staged.samples:
            if len(key) <= _RECORDED_KEY_BYTES_MAX:
                correction = StateCorrection(key, wall_ms(), find_role(state.metadata).number)
                yield kinds.CORRECTION.encode((self._table.name, key), correction)
