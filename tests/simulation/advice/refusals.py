"""Advice of the commands that refuse to change an application's state."""

from __future__ import annotations

from functools import partial

from onceflow.kafka.producer import TransactionalProducer
from onceflow.operate import state_edit
from onceflow.operate.stopped_app import lockout
from simulation.advice.shop import CHANGELOG, CONFIG, balances, fail, follows, interrupt

RESET = "reset MODULE:APP --execute"
REPAIR = "state repair MODULE:APP --execute"
CORRECT = "state set MODULE:APP balance card0 7 --execute"


@follows("cannot be reset yet", "cannot be repaired now", "Kafka rejected the commit")
def reset_beside_a_worker(shop):
    shop.start()
    shop.pay()
    for command in (REPAIR, RESET):
        shop.run(command, 4)
    shop.stop()
    shop.run(REPAIR)
    shop.before(lockout, "commit_as_non_member", shop.start)
    shop.run(RESET, 4)
    shop.expect_exact()
    shop.stop()
    shop.run(RESET)
    shop.work()


@follows("started while the command was running")
def correction_beside_a_worker(shop):
    shop.work()
    shop.before(state_edit, "read_offset_backup_topic", shop.start)
    shop.run(CORRECT, 4)
    shop.expect_exact()
    shop.stop()
    shop.run(CORRECT)
    shop.expected["card0"] = 7
    shop.work()


@follows(
    "unfinished onceflow reset",
    "offsets are locked by",
    "has already emptied some tables",
    "was interrupted: run it again",
    "do not accept the committed offset",
)
def interrupted_reset(shop):
    shop.work()
    shop.before(lockout, "remove_stores", interrupt)
    shop.run(RESET, 3)
    shop.fail_to_start()
    for command in (f"{RESET} --keep-tables --to kept", REPAIR, f"{CORRECT} --partition 0"):
        shop.run(command, 4)
    assert "was interrupted" in shop.follow(shop.run("lag MODULE:APP", 4), "reset")
    shop.run(RESET)
    shop.work()


@follows("started after this command")
def overtaken_reset(shop):
    def begin_another():
        shop.before(lockout, "remove_stores", interrupt)
        shop.run(RESET, 3)

    shop.work()
    shop.before(lockout, "take_over_reset_transactional_id", partial(shop.run, RESET))
    shop.follow(shop.run(RESET, 4), "lag")
    shop.work()
    shop.before(lockout, "take_over_reset_transactional_id", begin_another)
    shop.follow(shop.run(RESET, 4), "lag", code=4)
    shop.run(RESET)
    shop.work()


@follows("a transaction is open on")
def reset_after_a_transaction_has_timed_out(shop):
    shop.work()
    producer = TransactionalProducer(CONFIG, "killed", 30_000)
    producer.init(10)
    producer.begin()
    producer.produce(CHANGELOG, b"7", b'"card0"')
    producer.flush(10)
    shop.run(RESET, 4)
    shop.sleep(45)
    shop.run(RESET)
    shop.work()


@follows("resent would count twice")
def reset_after_a_replay_of_dead_letters(shop):
    def is_original(event):
        return "onceflow-replay-of" not in dict(event.headers or ())

    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.start()
    shop.pay()
    shop.stop()
    shop.deploy(balances)
    shop.run("dlq replay MODULE:APP --all --execute --accept superseded")
    shop.work()
    assert "onceflow-replay-of" in shop.run(RESET, 4)
    shop.deploy(partial(balances, accepts=is_original))
    shop.run(f"{RESET} --sent-back-skipped")
    shop.work()
