"""Typos resemble their topic, and the names of related topics do not."""

import pytest

from onceflow.decisions.topic_spelling import is_evident_misspelling, is_misspelling

TYPOS = """orders/ordres orders/order orders/oders orders/orderss orders/prders orders/Orders
page-views/page_views page-views/pageviews shop.payments.v1/shop.paymnets.v1"""
RELATED = """orders/orders orders-v1/orders-v2 sales-de/sales-dk prices/priced score/scored
a-input/b-input orders/orders2 logs-20260101/logs-20260102 t-1-12/t-11-2 orders/offers in/on"""


@pytest.mark.parametrize("pair", [*TYPOS.split(), *RELATED.split()])
def test_only_typos_are_misspellings(pair):
    first, second = pair.split("/")
    assert is_misspelling(first, second) is is_misspelling(second, first) is (pair in TYPOS.split())


EVIDENT = "orders/ordres orders/oders orders/Orders page-views/pageviews v1.payments/v1.paymets"
PLAUSIBLE = "orders/order parsed/parser rates/crates"


@pytest.mark.parametrize("pair", [*EVIDENT.split(), *PLAUSIBLE.split()])
def test_a_program_may_declare_similar_names(pair):
    first, second = pair.split("/")
    found = is_evident_misspelling(first, second), is_evident_misspelling(second, first)
    assert found == (pair in EVIDENT.split(),) * 2
