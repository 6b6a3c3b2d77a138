"""Broken variants of a savepoint's cut and of its restore."""

from __future__ import annotations

from functools import partial

from simulation.workers.mutations.source import Edit, Mutation

_CREATE, _CUT = "operate.savepoint.create", "operate.savepoint.cut"
_mutation = partial(Mutation, scenario="savepoints")


def _after_cut(*statements: str) -> Edit:
    """Insert statements that run a second after the cut."""
    call = "await finder.find_cut(options.max_pause_s)"
    return Edit(_CREATE, call, "; ".join([call, "await asyncio.sleep(1)", *statements]))


MUTATIONS = (
    _mutation(
        "savepoint-without-records-in-flight",
        "The unprocessed records of repartition topics are not saved.",
        Edit(_CREATE, "if any(mask):", "if False:"),
    ),
    _mutation(
        "savepoint-tables-before-offsets",
        "The offsets are fetched a second after the tables were read.",
        _after_cut(
            "cut = cut._replace(committed=await fetch_latest_offsets(runtime, finder._inputs))"
        ),
    ),
    _mutation(
        "savepoint-offsets-before-tables",
        "The tables are read a second after the offsets were fetched.",
        _after_cut("await finder._read_to(await finder._admin.last_stable_offsets(cut.ends))"),
    ),
    _mutation(
        "savepoint-position-as-offset",
        "The committed position in a sorted topic is taken for an offset.",
        Edit(_CREATE, "sort.is_done(sort_key, offset)", "offset < saved.offset"),
        scenario="savepoint_of_sorted_backlog",
    ),
    _mutation(
        "savepoint-read-after-compaction",
        "The changelogs are read up to the cut when later records have replaced its values.",
        _after_cut(
            "late = await _start_follower(runtime, sources, scratch, report)",
            "select = lambda run: [each < cut.ends[run.partition] for each in run.offsets]",
            "trim = lambda runs: [filter_record_run(e, select(e)) for e in runs if any(select(e))]",
            "late._store = lambda runs, store=late._store: store(trim(runs))",
            "await asyncio.to_thread(late.read_to, cut.ends)",
            "follower.rows |= {p: e for p, e in late.rows.items() if p.topic in late.tables}",
        ),
    ),
    _mutation(
        "savepoint-without-hold",
        "Workers do not pause, so busy ones leave no time for a cut.",
        Edit("engine.commit.savepoint_hold", "hold is None or hold == self._known", "True"),
        scenario="savepoint_of_busy_workers",
    ),
    _mutation(
        "savepoint-unverified-cut",
        "A cut is accepted although a transaction has committed while it was read.",
        Edit(_CUT, "if changed:", "if False:"),
    ),
    _mutation(
        "savepoint-with-finished-records",
        "Pending records that have finished ahead of the committed offset are saved too.",
        Edit(_CREATE, "compute_mark(run, index) in finished", "False"),
    ),
)
