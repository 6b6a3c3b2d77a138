"""An operator who reads no warning and no plan, and passes no flag that confirms or protects."""

from __future__ import annotations

import re
from dataclasses import replace

from onceflow.ids import Partition
from simulation.operations.design import Step
from simulation.operations.installation import Installation, Version
from simulation.operations.ledger import Books, require
from simulation.operations.procedures import Operator
from simulation.operations.terminal import Result
from simulation.operations.wallet import INPUT

_SETTLE_S = 900
"""The default of ``rescale --settle``."""

_OTHER_ACCOUNTS = [f"other-{n}" for n in range(24)]
"""With these, the table has enough entries for a rescale to verify their keys."""


class CarelessOperator(Operator):
    """Runs each command once, and goes on to the next step if it fails.

    In the end, the careful operator must still be able to get every payment booked.
    """

    def __init__(self, installation: Installation) -> None:
        super().__init__(installation)
        self._has_handed_over = False

    def perform_all(self) -> None:
        if any(each.operation == "rescale" for each in self._site.design.steps):
            self._ledger.pay_each(_OTHER_ACCOUNTS)
        super().perform_all()

    def _cause_trouble(self, step: Step) -> None:
        if self._chance(0.15):
            self._expire_input()
        super()._cause_trouble(step)

    def _expire_input(self) -> None:
        """Let retention delete the processed records of a partition."""
        site = self._site
        partition = Partition(INPUT, self._random.randrange(site.active.code.partitions))
        versions = [each for each in (site.active, site.other) if each]
        found = [site.kafka.committed(each.code.app_id).get(partition) for each in versions]
        if all(found):
            site.kafka.delete_records(partition, min(each.offset for each in found))

    def _execute(self, name, line, version=None, *, needs_stop=False, prepare=lambda: None):
        if self._has_handed_over:
            return super()._execute(name, line, version, needs_stop=needs_stop, prepare=prepare)
        if needs_stop and not self._chance(0.1):
            self._site.stop()
        self._count_attempt(name)
        prepare()
        result = self._run_once(line, version, needs_stop=needs_stop)
        self._count(name, "refused" if result.code else "done")
        for harm in set(re.findall(r"--accept (\w+)", result.messages)):
            self._scheduler.count_path(f"harm.{harm}")
        return None if result.code else result

    def _run_once(self, line: str, version: Version | None, *, needs_stop: bool) -> Result:
        was_running = self._site.active.is_running
        result = self._site.run(line, version)
        require(result.code or not (needs_stop and was_running), "not refused beside workers", line)
        return result

    def _format_reset(self) -> str:
        return self._random.choice(("", "", "--keep-tables", "--keep-tables --to 1h"))

    def _reprocess(self, result: Result, books: Books, repeated) -> None:
        is_reset = result.line.startswith("reset")
        require(not (is_reset and self._ledger.books.corrections), "imported amounts lost")
        super()._reprocess(result, books, repeated)

    def _format_import(self) -> str:
        # With records waiting, an import must be told where its file ends.
        return self._random.choice(("", "--to kept"))

    def _rescale(self) -> None:
        site = self._site
        count = self._draw_partition_count()
        line = f"rescale MODULE:APP {INPUT}={count} --execute"
        result = self._execute("rescale", line, needs_stop=True)
        if result is None:
            return
        if result.document["stage"] != "done":
            # A rescale that has begun must be finished, so a refusal means another attempt.
            site.is_settling = True
            site.start()
            self._ledger.pay(3)
            site.simulation.sleep(1)
            site.stop()
            site.simulation.sleep(_SETTLE_S)
            if self._execute("rescale, next run", line, needs_stop=True) is None:
                site.settle()
                site.stop()
                result = self._run_once(line, None, needs_stop=True)
                require(not result.code, "the rescale does not end", result.messages)
            site.is_settling = False
        site.active.code = replace(site.active.code, partitions=count)

    def _close_books(self) -> None:
        self._has_handed_over = True
        super()._close_books()
        self._ledger.check_payments_have_one_row()
