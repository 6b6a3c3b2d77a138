"""An anchor identifies one offset in a mirror, or shows that it cannot."""

import pytest

from onceflow.operate.savepoint.anchors import Anchor, HashedRecord, match_anchor


@pytest.mark.parametrize(
    ("anchor", "has_expired", "mirror", "offsets"),
    [
        pytest.param("bcd", False, "abcde", [4], id="complete"),
        pytest.param("bcd", False, "abc", [], id="lagging"),
        pytest.param("bcd", False, "abde", [3], id="compacted"),
        pytest.param("bcd", False, "bcdbcd", [3, 6], id="copied-twice"),
        pytest.param("bdd", False, "bdddd", [3], id="identical-records"),
        pytest.param("bdd", False, "bd", [], id="lagging-among-identical-records"),
        pytest.param("bcd", True, "abcde", [1], id="expired-at-the-source"),
        pytest.param("bcd", True, "cde", [], id="expired-in-the-mirror"),
    ],
)
def test_matches(anchor, has_expired, mirror, offsets):
    records = [HashedRecord(offset, 1, digest) for offset, digest in enumerate(mirror)]
    assert match_anchor(Anchor(tuple(anchor), 1, 1, has_expired), records) == offsets
