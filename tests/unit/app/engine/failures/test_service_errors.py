"""Transient errors of external services, and their ``Retry-After``."""

import smtplib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.client import IncompleteRead
from types import SimpleNamespace
from urllib.error import URLError
from urllib.request import urlopen

import aiohttp
import pytest

import onceflow
from onceflow.decisions.outage_evidence import FailureCause
from onceflow.engine.failures.service_errors import (
    find_failure_cause,
    parse_transient,
    read_retry_after_s,
)
from onceflow.errors import ConfigError
from onceflow.limits import RETRY_AFTER_S_MAX
from onceflow.testing import TopologyDriver


def an_error(name="StatusError", **fields):
    error = type(name, (Exception,), {})()
    for field, value in fields.items():
        setattr(error, field, value)
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConnectionResetError(), True),
        (aiohttp.ServerDisconnectedError(), True),
        (aiohttp.ClientResponseError(None, (), status=429), True),
        (aiohttp.ClientResponseError(None, (), status=500), False),
        (aiohttp.SocketTimeoutError(), False),
        (aiohttp.ConnectionTimeoutError(), True),
        (an_error(response=SimpleNamespace(status_code=503)), True),
        (an_error(status_code=400), False),
        (an_error("APIConnectionError"), True),
        (an_error(__cause__=ConnectionError()), True),
        (RuntimeError(ConnectionError()), True),
        (URLError(ssl.SSLCertVerificationError()), False),
        (URLError("unknown url type"), False),
        (smtplib.SMTPConnectError(421, "try later"), True),
        (smtplib.SMTPServerDisconnected(), True),
        (smtplib.SMTPRecipientsRefused({}), False),
        (ValueError(), False),
    ],
)
def test_outages_are_told_from_bad_requests(error, expected):
    assert onceflow.is_transient_error(error) is expected


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        (None, FailureCause.OUTAGE),
        (b"", FailureCause.OUTAGE),
        (b"HTTP/1.1 503 Down\r\n\r\n", FailureCause.OUTAGE),
        (b"HTTP/1.1 429 Slow\r\n\r\n", FailureCause.QUOTA),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", FailureCause.UNKNOWN),
        (b"HTTP/1.1 404 Unknown\r\n\r\n", None),
    ],
)
def test_the_errors_of_urllib_are_classified(response, cause):
    def respond():
        with server.accept()[0] as connection:
            connection.recv(65_536)
            connection.sendall(response)

    with socket.socket() as server, ThreadPoolExecutor() as pool:
        server.bind(("127.0.0.1", 0))
        if response is not None:
            server.listen()
            pool.submit(respond)
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises((OSError, IncompleteRead)) as raised, urlopen(url) as answer:
            answer.read()
    assert find_failure_cause(raised.value) is cause
    getattr(raised.value, "close", lambda: None)()


@pytest.mark.parametrize(
    ("header", "expected_s"),
    [
        ("7", 7),
        ("86400", RETRY_AFTER_S_MAX),
        ("Fri, 31 Dec 2999 23:59:59 GMT", RETRY_AFTER_S_MAX),
        ("Fri, 31 Dec 1999 23:59:59 GMT", 0),
        *[(each, 0) for each in ("-1", "nan", "soon", " ", None)],
    ],
)
def test_retry_after_is_read_and_capped(header, expected_s):
    error = an_error(response=SimpleNamespace(headers={"retry-after": header}))
    assert read_retry_after_s(error) == expected_s


def test_transient_combines_classes_and_predicates_that_may_raise():
    is_transient = parse_transient((lambda error: error.code == 1, OSError))
    assert is_transient(ExceptionGroup("", [an_error(code=1), OSError()]))
    assert not is_transient(ExceptionGroup("", [error := ValueError(), OSError()]))
    assert "transient= raised AttributeError" in error.__notes__[0]


@pytest.mark.parametrize(
    "options",
    [
        {"transient": 429},
        {"transient": int},
        {"rate_limit": 5},
        {"rate_limit": 0, "in_order": "key"},
    ],
)
async def test_invalid_options_are_rejected(options):
    with pytest.raises(ConfigError, match=f"Invalid {next(iter(options))}="):
        onceflow.App("shop").agent("in", **options)(lambda stream: stream)


@pytest.mark.parametrize("style", ["plain", "ahead", "sink", "timer"])
@pytest.mark.parametrize(
    ("error", "failures", "is_lost"),
    [(ConnectionError, 8, False), (ConnectionError, 99, True), (TimeoutError, 4, True)],
)
async def test_a_unit_test_rides_out_a_short_outage_and_gives_up_soon(
    tmp_path, style, error, failures, is_lost
):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1)
    errors, accepted = [error] * failures, []

    async def call(value):
        if errors:
            raise errors.pop()
        accepted.append(value)

    timers = app.Timers("due", on_due=lambda *_: [1], sink=[call])
    options = {"ahead": {"ahead": call}, "sink": {"sink": [call]}}.get(style, {})

    @app.agent(app.topic("in", key_type=str, value_type=int), **options)
    async def ask(stream):
        async for value in stream:
            if style == "plain":
                await call(value)
            elif style == "timer":
                timers.set("k", at=1000)
            yield value

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1, key="k", timestamp=1000)
        await driver.finish()
        assert len(driver.outputs("shop-dead-letter")) == is_lost
    assert accepted == [1] * (not is_lost)


@pytest.mark.parametrize("style", ["plain", "sending", "ahead"])
async def test_transient_errors_use_up_no_retries(tmp_path, style):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, retries_max=1)
    source, out = app.topic("in", value_type=int), app.topic("out", value_type=int)
    errors = [ConnectionError] * 3 + [OSError, ConnectionError, OSError, AssertionError]

    async def call(_):
        raise errors.pop(0)

    @app.agent(source, transient=ConnectionError, ahead=call if style == "ahead" else None)
    async def ask(stream):
        async for value in stream:
            if style == "sending":
                await out.send(value=value)
            await call(value)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(source, 1)
        await driver.settle()
        assert len(driver.outputs("shop-dead-letter")) == 1
    assert errors == [AssertionError]
