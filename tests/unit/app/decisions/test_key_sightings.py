"""Evidence of a split key needs a key of this process, and only committed keys stay published."""

from onceflow.decisions import key_sightings
from onceflow.decisions.key_sightings import NO_ORIGIN, KeySightings, SplitKey


def sight(*keys, number=0, origin=NO_ORIGIN):
    sightings = KeySightings("layout")
    for key in keys:
        sightings.add(key, number, origin)
    return sightings


def test_two_partitions_conflict_unless_the_origin_has_moved():
    sightings = sight(b"a", origin=7)
    sightings.add(b"a", 1, 7)
    assert sightings.split is None
    sightings.add(b"a", 2, 8)
    assert sightings.split == SplitKey(b"a", (1, 2))


def test_foreign_sightings_conflict_with_earlier_and_later_keys():
    foreign = sight(b"a", number=1).pack()
    earlier, later = sight(b"a"), sight()
    earlier.set_foreign([foreign])
    later.set_foreign([foreign])
    later.add(b"a", 0, NO_ORIGIN)
    assert (earlier.split, later.split) == (SplitKey(None, (0, 1)), SplitKey(b"a", (0, 1)))


def test_foreign_sightings_alone_prove_nothing():
    sightings = sight(b"b")
    sightings.set_foreign([sight(b"a").pack(), sight(b"a", number=1).pack()])
    assert sightings.split is None


def test_a_refusal_withdraws_the_uncommitted_sightings():
    sightings = sight(b"a")
    sightings.accept()
    sightings.add(b"b", 0, NO_ORIGIN)
    sightings.mark_published()
    sightings.set_foreign([sight(b"b", number=1).pack()])
    assert sightings.has_news
    assert sightings.pack() == sight(b"a").pack()


def test_a_refusal_publishes_the_committed_half_of_its_evidence(monkeypatch):
    monkeypatch.setattr(key_sightings, "PUBLISHED_KEYS_MAX", 1)
    sightings = sight(b"a", b"b")
    sightings.accept()
    sightings.add(b"a", 1, NO_ORIGIN)
    assert sightings.pack() == sight(b"a").pack()


def test_only_the_last_keys_are_remembered(monkeypatch):
    monkeypatch.setattr(key_sightings, "REMEMBERED_KEYS_MIN", 2)
    sightings = sight(b"a", b"b", b"c", b"d", b"e")
    sightings.add(b"a", 1, NO_ORIGIN)
    assert sightings.split is None
    sightings.add(b"d", 1, NO_ORIGIN)
    assert sightings.split == SplitKey(b"d", (0, 1))
