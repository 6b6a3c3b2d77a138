"""Typos resemble their topic, and the names of related topics do not."""

import pytest

from onceflow.decisions.topic_spelling import is_misspelling

TYPOS = """orders/ordres orders/order orders/oders orders/orderss orders/prders orders/Orders
page-views/page_views page-views/pageviews shop.payments.v1/shop.paymnets.v1"""
RELATED = """orders/orders orders-v1/orders-v2 sales-de/sales-dk prices/priced score/scored
a-input/b-input orders/orders2 logs-20260101/logs-20260102 t-1-12/t-11-2 orders/offers in/on"""


@pytest.mark.parametrize("pair", [*TYPOS.split(), *RELATED.split()])
def test_only_typos_are_misspellings(pair):
    first, second = pair.split("/")
    assert is_misspelling(first, second) is is_misspelling(second, first) is (pair in TYPOS.split())
