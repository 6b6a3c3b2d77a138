"""The judge of plain programs finds the wrong results of 0.6.0, and none of them remains."""

import pytest

from simulation.plain.sweep import run_plain

pytestmark = pytest.mark.long

RELEASE = "0.6.0"
ONE_PARTITION = {"partitions": 1, "workers": 1}
LIVE = {"arrival": "live"}
FAULTS = {
    "a change in place is lost": (
        806,
        "changed_in_place window",
        "wrong result of changed_in_place",
        "changed_in_place",
    ),
    "a change after the assignment is lost": (
        204,
        "changed_after_assignment timer",
        "wrong result of changed_after_assignment",
        "changed_after_assignment",
    ),
    "two copies of an entry overwrite each other": (
        392,
        "transfer window numeric_keys",
        "wrong result of transfer",
        "transfer",
    ),
    "an enum member comes back as its value": (
        229,
        "latest_value enum_value window",
        "wrong result of enum_value",
        "enum_value",
    ),
    "a window's entry is always true": (
        146,
        "ttl window_entry_as_value",
        "wrong result of window_entry_as_value",
        "window_entry_as_value",
    ),
    "a key is split over partitions": (
        18,
        "timer missing_group_by",
        "wrong result of timer",
        ONE_PARTITION,
    ),
    "partitions overwrite a global table's entry": (
        518,
        "shared_entry timer",
        "wrong result of shared_entry",
        ONE_PARTITION,
    ),
    "a lookup misses another partition's key": (
        821,
        "lookup_of_another_key session",
        "wrong result of lookup_of_another_key",
        ONE_PARTITION,
    ),
    "a scan sees one partition": (1823, "tuple_key scan", "wrong result of scan", ONE_PARTITION),
    "partitioners differ": (
        753,
        "enum_value two_agents other_partitioner",
        "wrong result of enum_value",
        "other_partitioner",
    ),
    "partition counts differ": (
        668,
        "latest_value conditional_assignment other_partition_count",
        "wrong result of followed_table",
        "other_partition_count",
    ),
    "group_by() separates equal keys": (
        359,
        "session equal_key_forms",
        "wrong result of equal_key_forms",
        ONE_PARTITION,
    ),
    "a bytes key finds no string key": (
        147,
        "forward bytes_key numeric_keys",
        "wrong result of bytes_key",
        "bytes_key",
    ),
    "a join of two key formats has no pairs": (
        1159,
        "tuple_key join",
        "missing result of join",
        "join",
    ),
    "two partitions upsert one row": (
        749,
        "window upsert",
        "reordered rows of latest_rows",
        ONE_PARTITION,
    ),
    "a repartition topic is not sorted": (
        10,
        "counter latest_value tuple_key group_by",
        "wrong result of counter",
        "group_by",
    ),
    "a topic behind send() is not sorted": (
        760,
        "latest_value send",
        "wrong result of latest_value",
        "send",
    ),
    "the agents of a faust.App are not merged": (
        1505,
        "conditional_assignment two_agents faust_app",
        "wrong result of conditional_assignment",
        "faust_app",
    ),
    "an agent with take() is not merged": (
        1641,
        "tuple_key take two_agents",
        "wrong result of tuple_key",
        "take",
    ),
    "concurrency loses an update": (
        365,
        "forward counter concurrency",
        "wrong result of counter",
        "concurrency",
    ),
    "concurrency reorders a key's records": (
        232,
        "latest_value concurrency",
        "wrong result of latest_value",
        "concurrency",
    ),
    "a first start sees the future": (
        1326,
        "latest_value followed_table",
        "wrong result of followed_table",
        LIVE,
    ),
    "a versioned table is not waited for": (
        268,
        "versioned_table timer",
        "wrong result of versioned_table",
        "versioned_table",
    ),
    "a global table is stale": (
        181,
        "global_lookup window faust_app",
        "wrong result of global_lookup",
        "global_lookup",
    ),
    "group_by() loses the original topic": (
        49,
        "global_counter original_topic",
        "wrong result of original_topic",
        "original_topic",
    ),
    "agents from a loop replace each other": (
        98,
        "window agents_from_a_loop",
        "missing result of agents_from_a_loop",
        "agents_from_a_loop",
    ),
    "a late record is kept nowhere": (
        2,
        "tumbling_windows stragglers",
        "wrong result of totals",
        "stragglers",
    ),
    "an expired window closes twice": (
        0,
        "tumbling_windows expires stragglers",
        "second result of totals",
        "stragglers",
    ),
    "a timestamp of the far future expires all windows": (
        1,
        "tumbling_windows expires far_future",
        "early result of totals",
        "far_future",
    ),
    "an expired window is rolled up at another time": (
        1,
        "tumbling_windows expires chained_windows",
        "wrong result of rollups",
        "expires",
    ),
    "a late record reads a total of zero": (
        0,
        "tumbling_windows running_totals stragglers",
        "wrong running total of totals",
        "stragglers",
    ),
    "a sliding window drops a record that is out of order": (
        0,
        "sliding_windows disorder",
        "wrong running total of lately",
        "disorder",
    ),
    "a join drops a record that is out of order": (
        0,
        "stream_join disorder",
        "missing result of matches",
        "disorder",
    ),
    "a local time is taken for UTC": (
        1,
        "calendar_windows local_time_without_zone",
        "wrong result of periods",
        "local_time_without_zone",
    ),
    "a dormant topic keeps all windows open": (
        1,
        "dormant_topic tumbling_windows regrouped",
        "missing result of totals",
        "dormant_topic",
    ),
    "the first records of a new topic are late": (
        2,
        "new_topic tumbling_windows",
        "wrong result of totals",
        "new_topic",
    ),
    "a copy is counted after its id is forgotten": (
        1,
        "tumbling_windows duplicates",
        "copy counted",
        "duplicates",
    ),
    "a windowed set table cannot be opened again": (
        0,
        "windowed_sets",
        "worker exited: ValueError",
        LIVE | {"has_faults": False},
    ),
    "an aggregate with expires loses the event time behind send()": (
        1,
        "calendar_windows expires aggregates relayed",
        "wrong open window of periods",
        "relayed",
    ),
}
"""For each cause: a seed, the features that it drew, its first problem, and a control.

The control removes the cause: it is a change of the design, or the feature to leave out. The
features are listed so that a new one does not change these programs.
"""


def run_all(release, *, as_control=False):
    """Return the kind of each cause's first problem, or None."""
    requests = []
    for seed, features, _, control in FAULTS.values():
        changes = {"features": features.split()}
        if as_control and isinstance(control, dict):
            changes |= control
        elif as_control:
            changes["features"].remove(control)
        requests.append({"seed": seed, "changes": changes})
    outcomes = zip(FAULTS, run_plain(requests, release), strict=True)
    return {cause: each.problems[0][0] if each.problems else None for cause, each in outcomes}


def test_each_seed_fails_on_the_release():
    assert run_all(RELEASE) == {cause: each[2] for cause, each in FAULTS.items()}


def test_each_seed_passes_on_the_release_without_its_cause():
    assert run_all(RELEASE, as_control=True) == dict.fromkeys(FAULTS)


def test_each_seed_passes_on_the_working_tree():
    assert run_all(None) == dict.fromkeys(FAULTS)
