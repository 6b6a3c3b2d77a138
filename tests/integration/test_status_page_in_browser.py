"""The status page in a real browser: what it shows is what /status.json says, on any screen.

Set PAGE_SHOTS to a folder to look at what was drawn.
"""

from __future__ import annotations

import asyncio
import dataclasses
import http.client
import json
import os
import re
from pathlib import Path

import pytest
import pytest_asyncio

from harness.monitoring.browser import running_browser
from harness.monitoring.page_documents import (
    MARKUP_NAME,
    add_ended_epochs,
    healthy_worker,
    leading_member,
    troubled_worker,
)
from harness.programs.prerequisites import require_program
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress, ListenAddressOrigin
from onceflow.limits import PAGE_PARTITIONS_MAX
from onceflow.observe.health import WorkerHealth
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_page_data import WorkerStatusValues, truncate_rows

ANY_PORT = ListenAddress(port=0, origin=ListenAddressOrigin.EXPLICIT)

TEXT = "document.getElementById('{}').textContent.trim()"
WORKER_SECTIONS = [
    "trend",
    "partitions",
    "workers",
    "in-doubt",
    "restores",
    "epochs",
    "dead-letters",
    "group",
    "topology",
]
MEMBER_SECTIONS = ["members", "leader-changes", "in-doubt"]

CONTRAST = """
(() => {
  const parse = (text) => text.match(/[\\d.]+/g).map(Number);
  const part = (value) => {
    const share = value / 255;
    return share <= 0.03928 ? share / 12.92 : ((share + 0.055) / 1.055) ** 2.4;
  };
  const light = ([r, g, b]) => 0.2126 * part(r) + 0.7152 * part(g) + 0.0722 * part(b);
  const ground = (element) => {
    for (let at = element; at; at = at.parentElement) {
      const colour = parse(getComputedStyle(at).backgroundColor);
      if (colour.length < 4 || colour[3] > 0) return colour;
    }
    return [255, 255, 255];
  };
  const found = [];
  for (const each of document.querySelectorAll('main *')) {
    const own = [...each.childNodes].some((n) => n.nodeType === 3 && n.textContent.trim());
    if (!own || each.closest('svg') || each.getClientRects().length === 0) continue;
    const one = light(parse(getComputedStyle(each).color)), two = light(ground(each));
    const ratio = (Math.max(one, two) + 0.05) / (Math.min(one, two) + 0.05);
    if (ratio < 4.5) found.push(`${each.tagName}.${each.className} ${ratio.toFixed(2)}`);
  }
  return [...new Set(found)];
})()
"""
"""Texts whose contrast to their ground is below 4.5 to 1, as WCAG 2.2 asks for (1.4.3)."""


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def browser():
    async with running_browser(require_program("chromium")) as running:
        yield running


@pytest.fixture
def served():
    servers = []

    def serve(board) -> HttpServer:
        server = HttpServer(ANY_PORT, HttpDataSources(WorkerMetrics(), WorkerHealth(), board))
        server.start()
        servers.append(server)
        return server

    yield serve
    for server in servers:
        server.stop()


def document_of(server: HttpServer) -> dict:
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)
    try:
        connection.request("GET", "/status.json")
        return json.loads(connection.getresponse().read())
    finally:
        connection.close()


async def keep(tab, name: str) -> None:
    folder = os.environ.get("PAGE_SHOTS")
    if folder:
        await asyncio.to_thread(Path(folder).mkdir, parents=True, exist_ok=True)
        await tab.screenshot(Path(folder) / f"{name}.png")


BOARDS = {
    "calm": (healthy_worker, WORKER_SECTIONS),
    "trouble": (lambda: troubled_worker(MARKUP_NAME * 3), WORKER_SECTIONS),
    "member": (leading_member, MEMBER_SECTIONS),
}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("name", BOARDS)
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (1280, "dark"), (390, "dark")])
async def test_it_fits_any_screen_and_can_be_read_in_both_schemes(
    browser, served, name, width, scheme
):
    make, sections = BOARDS[name]
    server = served(make())
    async with browser.tab() as tab:
        await tab.open(server.url, width=width, scheme=scheme)
        await keep(tab, f"{name}-{width}-{scheme}")
        assert await tab.value("[...document.querySelectorAll('section')].map(s => s.id)") == (
            sections
        )
        assert await tab.value("document.documentElement.scrollWidth") <= width
        ground = await tab.value("getComputedStyle(document.body).backgroundColor")
        assert (ground == "rgb(246, 247, 249)") is (scheme == "light")
        assert await tab.value(CONTRAST) == []
        assert await tab.value("document.querySelectorAll('h1').length") == 1
        if name != "member":
            shown = await tab.value(
                "[...document.querySelectorAll('svg.map')]"
                ".filter(s => s.getClientRects().length).map(s => s.classList[1])"
            )
            assert shown == ["narrow" if width < 700 else "wide"]
        assert tab.complaints == []


@pytest.mark.asyncio(loop_scope="module")
async def test_the_worker_page_matches_the_status_document(browser, served):
    server = served(troubled_worker())
    document = document_of(server)
    async with browser.tab() as tab:
        await tab.open(server.url, width=1280)

        async def rows(section: str) -> list[list[str]]:
            return await tab.value(
                f"[...document.querySelectorAll('#{section} tbody tr')].map("
                "r => [...r.cells].map(c => c.textContent.trim()))"
            )

        assert await tab.value(TEXT.format("state")) == document["state"]
        assert await tab.value(TEXT.format("offset_lag")) == f"{document['offset_lag']:,}"
        assert await tab.value(TEXT.format("dead_letters_total")) == "1"
        last = document["trend"][-1]
        assert await tab.value(TEXT.format("records_per_s")) == f"{last['records_per_s']:,.0f}"
        assert await tab.value(TEXT.format("waited")) == f"{last['offset_lag']:,}"
        assert await tab.value(TEXT.format("in_doubt_count")) == "1"
        for row, shown in zip(
            document["partitions"]["rows"], await rows("partitions"), strict=True
        ):
            assert shown[0] == f"{row['topic']}[{row['partition']}]"
            assert shown[1].startswith(row["state"].replace("_", " "))
            assert shown[1].endswith(row["why"])
            assert [shown[2], shown[4], shown[5]] == [
                f"{row[name]:,}" for name in ("offset_lag", "committed_offset", "end_offset")
            ]
        for row, shown in zip(document["epochs"], await rows("epochs"), strict=True):
            assert shown[:2] == [f"{row['number']:,}", row["outcome"]]
        [doubt] = await rows("in-doubt")
        assert doubt[0] == document["in_doubt"]["rows"][0]["id"]
        assert doubt[5] == document["in_doubt"]["rows"][0]["command"]
        [restore] = await rows("restores")
        assert restore[3] == "4,211,007 (57 % done)"
        group = await rows("group")
        assert [row[2][:2] for row in group] == ["ye", "ye", "no"]
        nodes = await tab.value("document.querySelectorAll('svg.wide g').length")
        assert nodes == len(document["topology"]["nodes"])


@pytest.mark.asyncio(loop_scope="module")
async def test_it_refreshes_itself_and_keeps_its_place(browser, served):
    board = healthy_worker()
    server = served(board)
    async with browser.tab() as tab:
        await tab.open(server.url, width=390)
        await tab.value("document.getElementById('epoch-phases').open = true")
        await tab.value("window.scrollTo(0, 700)")
        before = await tab.value(TEXT.format("offset_lag"))
        facts = board.build_document()
        board.publish(WorkerStatusValues(facts.partitions, offset_lag=31_337))
        add_ended_epochs(board, 3)
        await tab.until(f"{TEXT.format('offset_lag')} === '31,337'")
        assert before == "2,259"
        assert await tab.value("document.getElementById('epoch-phases').open")
        assert abs(await tab.value("window.scrollY") - 700) < 2
        assert await tab.value("document.getElementById('lost').hidden")
        assert tab.complaints == []


@pytest.mark.asyncio(loop_scope="module")
async def test_the_page_reports_when_the_worker_stops_responding(browser, served):
    server = served(healthy_worker())
    async with browser.tab() as tab:
        await tab.open(server.url, width=1280)
        server.stop()
        await tab.until("!document.getElementById('lost').hidden")
        assert re.match(r"No response for \d+ s", await tab.value(TEXT.format("lost")))
        assert re.match(r"✕ No response for \d+ s . flights", await tab.value("document.title"))
        assert "grayscale(1)" in await tab.value(
            "getComputedStyle(document.querySelector('main')).filter"
        )
        await keep(tab, "dead")


@pytest.mark.asyncio(loop_scope="module")
async def test_user_defined_names_are_escaped(browser, served):
    server = served(troubled_worker(MARKUP_NAME))
    async with browser.tab() as tab:
        await tab.open(server.url, width=1280)
        assert await tab.value("document.scripts.length") == 1
        assert MARKUP_NAME in await tab.value("document.querySelector('#dead-letters').textContent")
        assert tab.complaints == []


@pytest.mark.asyncio(loop_scope="module")
async def test_of_very_many_partitions_it_shows_the_worst_and_how_many_there_are(browser, served):
    board = healthy_worker()
    [first, *_] = board.build_document().partitions.rows
    rows = [
        dataclasses.replace(first, topic="t" * 240, partition=number) for number in range(3_000)
    ]
    board.publish(WorkerStatusValues(truncate_rows(rows, PAGE_PARTITIONS_MAX)))
    server = served(board)
    async with browser.tab() as tab:
        await tab.open(server.url, width=390)
        text = await tab.value("document.querySelector('#partitions header').textContent")
        assert f"the first {PAGE_PARTITIONS_MAX} of 3,000" in text
        rows = "[...document.querySelectorAll('#partitions tbody tr')]"
        assert await tab.value(f"{rows}.length") == PAGE_PARTITIONS_MAX
        assert await tab.value(f"{rows}.filter(r => r.checkVisibility()).length") == 10
        assert await tab.value("document.documentElement.scrollWidth") <= 390
