"""A cutover to rebuilt tables is rejected exactly when its results would be silently wrong."""

from __future__ import annotations

import re

import pytest

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "changed_logic": r'2 of 2: .*"ann" \(1000 in shop, 2000 in shop-v2\).*\[\], \[\]\) switched',
    "same_logic_under_load": r"0 of [1-9]\d*: \(\[\], \[\], \[\]\) switched",
    "every_kind_under_load": "switched switched",
    "deleted_input": r".*balance: shop-v2 has not read offset 0 of payments\[0\].*upgrade_from=.*",
    "deleted_input_of_a_hot_key": r"0 of 0: \(\[\], \[\], \[.*decided.*\]\) .*no longer covers.*",
    "deleted_input_of_a_new_table": r"0 of 0: \(\[\], \[\], \[.The new table amounts .* switched",
    "deleted_but_overwritten": "switched",
    "deleted_after_the_standby_read": "switched",
    "deleted_before_the_old_version_began": "switched",
    "compacted_input": r".*compaction may have removed records from compacted.*",
    "input_that_was_not_yet_compacted": "switched",
    "deleted_input_of_closed_windows": "switched",
    "deleted_input_of_an_open_window": r".*no longer covers the rebuilt table sums.*",
    "order_of_two_inputs": r".*several topics \(deposits, payments\).*110 in shop,.*",
    "two_inputs_in_any_order": "switched",
    "shorter_timers": r'.*3 would fire in neither version, such as "a600".*',
    "longer_timers": r'.*2 would fire in both versions, such as "a400".*',
    "timers_that_fire_once": "switched",
    "lost_correction": r'.*Manual corrections.*such as "ann".*',
    "repeated_correction": r".*only if it carries the table balance.* switched",
    "correction_of_an_ancestor": r"switched .*Manual corrections.*shop-v3 computes.*",
    "correction_of_a_copy": r".*its table balance is a copy.*Nothing was changed.*",
    "rollback_after_old_input_was_deleted": "switched",
    "rollback_after_new_input_was_deleted": r".*deleted offset 2 of payments\[0\], which it has.*",
    "rollback_after_a_correction": r'.*Manual corrections.*such as "bob".*',
}


REGULAR = (
    "changed_logic",
    "deleted_input",
    "deleted_input_of_closed_windows",
    "order_of_two_inputs",
    "shorter_timers",
    "correction_of_an_ancestor",
    "correction_of_a_copy",
)


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param(sorted(EXPECTED.keys() - {*REGULAR}), marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_a_rebuild_is_rejected_only_if_its_result_would_be_wrong(scenarios):
    unexpected = {
        name: result
        for name, result in run_in_subprocesses("simulation.rebuilds:play", scenarios)
        if not re.fullmatch(EXPECTED[name], str(result), re.DOTALL)
    }
    assert not unexpected
