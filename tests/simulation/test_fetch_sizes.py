"""The default memory budget does not shrink the fetches of programs whose results need them."""

from onceflow.simulation.runner import run_in_subprocesses


def test_programs_that_depend_on_arrival_order_keep_the_full_fetch_size():
    cases = [
        {"kind": kind, "settings": settings, "is_full": is_full}
        for kind, settings, is_full in [
            ("merged", {}, False),
            ("faust", {}, False),
            ("take", {}, False),
            ("group_by", {}, False),
            ("cycle", {}, True),
            ("expires", {}, True),
            ("expires", {"memory_budget_bytes": "1GiB"}, False),
        ]
    ]
    for case, size_bytes in run_in_subprocesses("simulation.fetch_sizes:play", cases):
        assert size_bytes == 50 << 20 if case["is_full"] else size_bytes <= 5 << 20, case
