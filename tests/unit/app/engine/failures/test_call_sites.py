"""A success is evidence only if it has passed the places at which another call has failed."""

import asyncio
import gc
import weakref

import pytest

from onceflow.decisions.outage_evidence import OutageEvidence
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.engine.failures.call_sites import monitor_failure_sites, trace_call
from onceflow.engine.failures.service_errors import TransientErrors


async def request(kind):
    await asyncio.sleep(3600 if kind == "hanging" else 0)
    request_blocking(kind)


def request_blocking(kind):
    if kind == "failing":
        raise ConnectionRefusedError


def reject(status):
    raise ConnectionError(status)


async def branch(kind):
    if kind == "unrelated":
        await request("another service")
    else:
        await request(kind)


async def one_line(kind):
    return kind == "unrelated" or await request(kind)


async def helper(kind):
    await asyncio.sleep(0)
    await one_line(kind)


async def blocking(kind):
    await asyncio.sleep(0)
    if kind != "unrelated":
        request_blocking(kind)


async def thread(kind):
    await asyncio.to_thread(lambda: kind == "unrelated" or request_blocking(kind))


async def executor(kind):
    if kind != "unrelated":
        await asyncio.get_running_loop().run_in_executor(None, request_blocking, kind)


async def gathered(kind):
    await asyncio.gather(branch(kind), asyncio.sleep(0))


async def grouped(kind):
    async with asyncio.TaskGroup() as group:
        group.create_task(branch(kind))


async def timed(kind):
    await asyncio.wait_for(branch(kind.replace("failing", "hanging")), 0.1 if "f" in kind else 60)


async def status(kind):
    if kind == "unrelated":
        return
    code = await asyncio.sleep(0, 503 if kind == "failing" else 200)
    if code != 200:
        text = await asyncio.sleep(0, "unavailable")
        if code == 429:
            raise TimeoutError(text)
        raise ConnectionError(text)


async def status_in_helper(kind):
    if kind == "unrelated":
        return
    if kind == "failing":
        reject(503)


async def status_in_loop(first):
    async def records():
        yield first

    async for kind in records():
        if kind != "unrelated":
            code = await asyncio.sleep(0, 503 if kind == "failing" else 200)
            if code != 200:
                raise ConnectionError


async def own_retries(kind):
    for attempt in range(2):
        try:
            return await branch(kind)
        except ConnectionError as error:
            if attempt:
                raise TimeoutError from error
    return None


async def generator(kind):
    async def results():
        yield await branch(kind)

    async for _ in results():
        pass


def begin():
    return OutageEvidence().begin("record", 0)


async def list_passed(function, kind):
    trace_call(call := begin())
    await function(kind)
    return call.passed


@pytest.mark.parametrize(
    "function",
    [
        *(branch, one_line, helper, blocking, thread, executor, gathered, grouped, timed),
        *(status, status_in_helper, status_in_loop, own_retries, generator),
    ],
)
async def test_only_calls_to_the_same_service_pass_the_sites_of_an_error(function):
    for _ in range(2):  # The second round monitors instructions that the first has disabled.
        [error] = await asyncio.gather(function("failing"), return_exceptions=True)
        sites = monitor_failure_sites(begin(), error)
        assert not sites <= await list_passed(function, "unrelated")
        assert sites <= await list_passed(function, "healthy")
        del sites
        gc.collect(0)
        await function("healthy")


@pytest.mark.parametrize("function", [branch, helper, generator])
async def test_the_sites_of_a_hanging_call_are_where_it_waits(function):
    trace_call(call := begin(), task := asyncio.create_task(function("hanging")))
    for _ in range(3):
        await asyncio.sleep(0)
    sites = monitor_failure_sites(call, TimeoutError())
    task.cancel()
    assert not sites <= await list_passed(function, "unrelated")
    assert sites <= await list_passed(function, "healthy")


async def test_no_site_stays_monitored_after_the_record_has_recovered():
    async def recovering(kind):
        if kind == "failing":
            raise ConnectionError

    observer = CallObserver(TransientErrors((), needs_evidence=True), OutageEvidence())
    [error] = await asyncio.gather(recovering("failing"), return_exceptions=True)
    observer.fail(failed := observer.begin("record"), error)
    [site] = map(weakref.ref, monitor_failure_sites(failed, error))
    assert site() is not None
    retry = observer.begin("record")
    await recovering("healthy")
    observer.conclude(retry, None)
    assert site() is None
