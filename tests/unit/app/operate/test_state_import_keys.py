"""Imported keys that differ from those in use only in form are found, and no others."""

from __future__ import annotations

from uuid import UUID

import pytest

from onceflow.operate.state_import.key_comparison import KeyComparison, spell_key

ID = UUID("0a1b2c3d-00e4-4f56-8a7b-00000000c0de")


def compare(known, imported, *fields):
    comparison = KeyComparison(
        {*map(spell_key, known)}, [{*map(spell_key, each)} for each in fields]
    )
    for key in imported:
        comparison.add_decoded(key)
    return comparison.find_closest()


@pytest.mark.parametrize(
    ("known", "imported"),
    [
        ("00417", "417"),
        ("000", "0"),
        ("ACC-007", "acc7"),
        ("417", "417.0"),
        ("+44 (20) 7946", "44207946"),
        (ID, f"{{{ID}}}".upper()),
        (ID, ID.hex),
        (b'"ann"', "ann"),
        ("Zo\xeb", "ZOE\u0308"),
        (("eu", "007"), ("eu", "7")),
    ],
)
def test_another_form_of_a_key_is_found(known, imported):
    assert compare([known], [imported]).respelled == {spell_key(known): spell_key(imported)}
    assert not compare([known], [imported, known]).respelled


@pytest.mark.parametrize(
    ("known", "imported"),
    [
        *[("100", "10"), ("1.05", "1.5"), ("1.5", "15"), ("10.0.0.1", "10.1")],
        *[((1, 23), (12, 3)), ("1-23", "12-3"), ("-5", "5"), (-5, 5), (("eu", -5), ("eu", 5))],
    ],
)
def test_different_keys_are_not_confused(known, imported):
    assert compare([known], [imported])[1:] == (set(), {})


def test_the_field_that_shares_most_keys_decides():
    accounts, amounts = ["007", "008"], [7, 99]
    assert not compare([], accounts, amounts, accounts).respelled
    assert compare([], ["7", "8"], amounts, accounts).respelled
    assert compare(accounts, ["7", "8"], [7, 8]).respelled


@pytest.mark.parametrize("known", [[], ["shop"], ["007", "008"]])
def test_numbers_that_happen_to_be_in_the_file_do_not_hide_lost_zeros(known):
    accounts, amounts = ["007", "008"], [10, 20, 30]
    assert compare(known, map(str, range(100)), amounts, accounts).respelled[b"007"] == b"7"


def test_a_respelled_record_key_counts_even_if_another_one_and_many_amounts_match():
    found = compare(["007", "55"], map(str, range(100)), [10, 20, 30])
    assert found.respelled == {b"007": b"7"}


def test_a_padded_field_does_not_count_against_record_keys_that_are_in_the_file():
    months, amounts = ["01", "02"], [10, 20, 30]
    assert not compare(["7", "8"], map(str, range(100)), amounts, months).respelled


def test_a_key_that_agents_build_matches_the_fields_of_its_parts():
    assert compare(["shop"], [("eu", "007")], ["eu"], ["007"]).matched
    assert compare(["shop"], [("eu", "7"), ("eu", "8")], ["eu"], ["007", "008"]).respelled
    assert compare(["007"], [7])[1:] == ({b"007"}, {})


@pytest.mark.parametrize("key", [7, ("eu", 7)])
def test_a_type_that_only_the_user_names_does_not_excuse_another_form(key):
    comparison = KeyComparison(set(), [{b"007"}])
    comparison.add_decoded(key, has_known_type=False)
    assert comparison.find_closest().respelled == {b"007": b"7"}
