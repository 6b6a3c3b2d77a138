"""No operation reopens a window with ``expires=``, or closes one early."""

from onceflow.simulation.runner import run_in_subprocesses

CLOSED = [[1, "counts", "seen", "sums"]]
OPEN = [[2]]
EXPECTED = {
    **{
        name: [CLOSED, OPEN]
        for name in ("takeover", "split", "shuffle", "shuffle_and_split", "restore")
    },
    "cutover": [CLOSED],
}


def test_closed_windows_stay_closed():
    assert dict(run_in_subprocesses("simulation.expired_windows:play", [*EXPECTED])) == EXPECTED
