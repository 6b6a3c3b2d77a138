"""Commands that replace offsets refuse to hide the losses that only Kafka's metadata shows."""

from __future__ import annotations

from functools import partial

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.operate.stopped_app import lockout
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedTwoPhaseSink
from simulation.advice.harms import KEEP, format_offsets, list_harms
from simulation.advice.imports import JAVA, OPENING, export
from simulation.advice.keys import read_refusal
from simulation.advice.plans import dead_letter_behind_a_group_by, regrouped
from simulation.advice.refusals import RESET
from simulation.advice.restores import refuse, save
from simulation.advice.shop import CARDS, balances, fail, follows, get_record_key, interrupt, topic
from simulation.advice.upgrades import CUTOVER
from simulation.operations.coordinator import ADDRESS, MemoryCoordinator


def _replay(shop, error):
    shop.start()
    shop.follow(error, "dlq replay", "--accept superseded")
    shop.sleep(2)
    shop.expect_exact()
    shop.stop()


def _stateless(app, check=lambda _: None):
    totals = topic(app, "totals")

    @app.agent(topic(app, "payments"), name="forward", on_error="dead_letter")
    async def forward(stream):
        async for card, cents in stream.group_by(get_record_key, name="card").items():
            check(cents)
            await totals.send(key=card, value=cents)


@follows("would become obsolete", "dlq replay MODULE:APP --all --execute")
def partial_reset_keeps_the_dead_letters_of_a_former_version(shop):
    shop.deploy(partial(_stateless, check=fail))
    old = shop.start()
    failed = shop.pay()
    reset = f"{RESET} {format_offsets(shop.find_ends())}"
    shop.deploy(_stateless, 2, after="shop")
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.stop(old)
    repeated = shop.pay()
    shop.stop()
    error = refuse(shop, reset)
    shop.start()
    shop.follow(error, "dlq replay")
    shop.stop()
    shop.run(reset)
    shop.stop(shop.start())
    assert sorted(shop.read("totals")) == sorted([*failed.items(), *[*repeated.items()] * 2])


@follows()
def reset_to_the_start_of_an_earlier_reset_keeps_older_dead_letters(shop):
    dead_letter_behind_a_group_by(shop)
    reset = f"{RESET} {format_offsets(shop.find_ends())}"
    shop.deploy(regrouped)
    shop.run(reset)
    shop.pay()
    shop.stop(shop.start())
    _replay(shop, refuse(shop, reset))


@follows()
def reset_for_a_recreated_input_keeps_dead_letters(shop):
    dead_letter_behind_a_group_by(shop)
    shop.deploy(regrouped)
    shop.recreate("payments")
    reset = f"{KEEP} --offset payments:0=0 --offset payments:1=0"
    shop.follow(refuse(shop, reset), "dlq replay")
    shop.run(reset)
    shop.work()


@follows()
def dead_letters_of_an_internal_topic_are_not_overlooked(shop):
    dead_letter_behind_a_group_by(shop)
    for command in ("list", "replay"):
        assert "use --agent" in shop.run(f"dlq {command} MODULE:APP --topic payments")


def _copy(app, sink=()):
    @app.agent(topic(app, "deposits"), name="copy", sink=sink)
    async def copy(stream):
        async for card, cents in stream.items():
            yield {"card": card, "cents": cents}


@follows()
def reset_of_another_input_leaves_dead_letters_replayable(shop):
    dead_letter_behind_a_group_by(shop)
    shop.deploy(lambda app: (regrouped(app), _copy(app)))
    shop.expected -= shop.pay("deposits")
    shop.stop(shop.start())
    error = refuse(shop, f"{KEEP} --offset payments:0=1")
    shop.run(f"{KEEP} --offset deposits:0=1")
    _replay(shop, error)


def _deploy(shop, *databases):
    def declare(app):
        balances(app)
        _copy(app, [each.sink("two_phase") for each in databases])

    shop.deploy(declare, coordinator=ADDRESS)


def _deploy_with_sink(shop):
    MemoryCoordinator(shop.simulation.scheduler, shop._patch)
    _deploy(shop, database := SimulatedDatabase(shop.simulation.scheduler))
    return database


def _lose_rows(shop, while_running=lambda: None):
    """Return the database, and the reset that delivers its lost rows again."""
    database = _deploy_with_sink(shop)
    shop.start()
    shop.pay("deposits")
    shop.pay("deposits")
    while_running()
    while len(database.rows) > len(CARDS) or database.prepared:
        database.lose_last_commits(1)
    assert "Committed rows are missing" in shop.read_exit()
    offsets = "--offset deposits:0=0 --offset deposits:1=0"
    return database, f"{KEEP} {offsets} --accept repeated_rows"


def _expect_all_rows(shop, database):
    shop.stop(shop.start())
    assert {(e["card"], e["cents"]) for e in database.rows} == {*shop.read("deposits")}


def _repeat_with_other_offsets(owner, step, shop):
    database, repair = _lose_rows(shop)
    assert list_harms(shop, KEEP) == ["undelivered_rows"]
    shop.before(owner, step, interrupt)
    shop.run(repair, 3)
    refuse(shop, KEEP)
    shop.run(repair)
    _expect_all_rows(shop, database)


for _name, _owner, _step in (
    ("first_write", lockout.GuardedWriter, "write"),
    ("last_write", lockout, "_iter_final_records"),
    ("commit", lockout, "find_store_directories"),
):
    _scenario = partial(_repeat_with_other_offsets, _owner, _step)
    _scenario.__name__ = f"reset_that_was_interrupted_before_its_{_name}_hides_no_lost_rows"
    follows("An interrupted command has replaced")(_scenario)


@follows()
def interrupted_reset_is_repeated_if_no_row_is_lost(shop):
    database = _deploy_with_sink(shop)
    shop.pay("deposits")
    shop.stop(shop.start())
    for step in ("build_offset_backup_records", "_iter_final_records", "find_store_directories"):
        shop.before(lockout, step, interrupt)
        shop.run(KEEP, 3)
    shop.run(KEEP)
    _expect_all_rows(shop, database)


@follows()
def import_and_restore_hide_no_lost_rows(shop):
    restores = []
    database, repair = _lose_rows(shop, lambda: restores.append(save(shop)))
    for command in (*restores, f"{export(shop, OPENING)} {JAVA} --to kept"):
        assert "--accept undelivered_rows" in refuse(shop, command)
    shop.run(repair)
    _expect_all_rows(shop, database)


def _leave_a_prepared_transaction(shop, *others):
    """Let the database fail between Kafka's commit and its own."""
    database = _deploy_with_sink(shop)
    for each in (*others, shop.worker):
        shop.start(each)
    shop.before(SimulatedTwoPhaseSink, "commit", partial(setattr, database, "is_available", False))
    shop.kafka.append("deposits", b"card0", b"1")
    shop.sleep(2)
    assert database.prepared
    return database


@follows()
def reset_without_a_sink_keeps_its_prepared_transaction(shop):
    database = _leave_a_prepared_transaction(shop)
    shop.stop()
    database.is_available = True
    _deploy(shop)
    assert list_harms(shop, KEEP) == ["undelivered_rows"]
    _deploy(shop, database)
    _expect_all_rows(shop, database)
    _deploy(shop)
    shop.run(KEEP)


@follows()
def release_before_the_sink_commit_keeps_its_prepared_transaction(shop):
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    database = _leave_a_prepared_transaction(shop, second := shop.add_machine())
    second.shut_down()
    shop.stop()
    markers = [parse_marker(each.metadata) for each in shop.kafka.committed("shop").values()]
    assert PartitionReleaseState.UNFINISHED in {each.released for each in markers}
    database.is_available = True
    assert database.prepared
    assert "may be in doubt" in shop.run("handback MODULE:APP", 2)
    _deploy(shop)
    assert list_harms(shop, KEEP) == ["undelivered_rows"]
    shop.start()
    read_refusal(shop, "no longer configured")
    _deploy(shop, database)
    _expect_all_rows(shop, database)
    _deploy(shop)
    shop.expected.clear()
    shop.work()
