"""``transient=is_transient_error`` and the errors that real HTTP and gRPC clients raise."""

import asyncio
import importlib
import inspect
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import aiohttp
import anthropic
import botocore.config
import botocore.exceptions
import botocore.session
import httpx2
import openai
import pytest
import requests
import urllib3
from aiohttp import test_utils, web

from onceflow.decisions.outage_evidence import FailureCause
from onceflow.engine.failures.service_errors import find_failure_cause, read_retry_after_s

OUTAGE, QUOTA, UNKNOWN = FailureCause
MESSAGES = [{"role": "user", "content": "hello"}]
SHORT_S, LONG_S = 0.5, 60


async def ask_openai(url, timeout_s, *, stream=False):
    async with openai.AsyncOpenAI(
        base_url=url, api_key="mock", max_retries=0, timeout=timeout_s
    ) as client:
        reply = await client.chat.completions.create(model="m", messages=MESSAGES, stream=stream)
        async for _ in reply:
            pass


async def ask_anthropic(url, timeout_s, *, stream=False):
    async with anthropic.AsyncAnthropic(
        base_url=url, api_key="mock", max_retries=0, timeout=timeout_s
    ) as client:
        reply = await client.messages.create(
            model="m", max_tokens=9, messages=MESSAGES, stream=stream
        )
        async for _ in reply:
            pass


async def ask_dynamodb(url, timeout_s):
    session = botocore.session.Session()
    session.set_credentials("mock", "mock")
    config = botocore.config.Config(read_timeout=timeout_s, retries={"total_max_attempts": 1})
    with closing(session.create_client("dynamodb", "local", endpoint_url=url, config=config)) as db:
        await asyncio.to_thread(db.list_tables)


async def ask_aiohttp(url, timeout_s):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout_s)) as session:
        await session.post(url, raise_for_status=True)


async def ask_requests(url, timeout_s):
    (await asyncio.to_thread(requests.post, url, timeout=timeout_s)).raise_for_status()


CLIENTS = [ask_openai, ask_anthropic, ask_dynamodb, ask_aiohttp, ask_requests]


async def catch(ask, respond, timeout_s=LONG_S, **options):
    """Return the client's error. ``respond`` is a response, a handler, or None for no server."""

    async def handle(request):
        return await respond(request) if inspect.iscoroutinefunction(respond) else respond

    api = web.Application()
    api.router.add_post("/{path:.*}", handle)
    async with test_utils.TestServer(api) as server:
        url = str(server.make_url(""))
        if respond is None:
            await server.close()
        with pytest.raises(Exception) as caught:  # noqa: PT011 - each client has its own
            await ask(url, timeout_s, **options)
    return caught.value


@pytest.mark.parametrize("ask", CLIENTS)
async def test_statuses(ask):
    expected = {400: None, 429: QUOTA, 500: UNKNOWN, 501: None, 503: OUTAGE, 529: OUTAGE}
    for status, cause in expected.items():
        error = await catch(ask, web.json_response({}, status=status, headers={"Retry-After": "7"}))
        assert (find_failure_cause(error), read_retry_after_s(error)) == (cause, 7), error


@pytest.mark.parametrize("ask", CLIENTS)
async def test_failed_connections_and_timeouts(ask):
    async def hang(_):
        await asyncio.Event().wait()

    async def disconnect(request):
        request.transport.close()
        await hang(request)

    assert find_failure_cause(await catch(ask, None)) is OUTAGE
    assert find_failure_cause(await catch(ask, disconnect)) in {OUTAGE, UNKNOWN}
    assert find_failure_cause(await catch(ask, hang, SHORT_S)) is UNKNOWN


async def test_a_prompt_above_the_whole_quota_is_not_transient():
    body = {"error": {"message": "Request too large for m on tokens per min (TPM): Limit 30000"}}
    assert find_failure_cause(await catch(ask_openai, web.json_response(body, status=429))) is None


@pytest.mark.parametrize(
    ("ask", "name", "cause"),
    [
        (ask_anthropic, "overloaded_error", OUTAGE),
        (ask_anthropic, "invalid_request_error", None),
        (ask_openai, "server_error", UNKNOWN),
    ],
)
async def test_errors_within_a_streamed_response(ask, name, cause):
    data = json.dumps({"type": "error", "error": {"type": name, "message": "sorry"}})
    response = web.Response(
        text=f"event: error\ndata: {data}\n\n", content_type="text/event-stream"
    )
    assert find_failure_cause(await catch(ask, response, stream=True)) is cause


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("ProvisionedThroughputExceededException", QUOTA),
        ("LimitExceededException", QUOTA),
        ("ValidationException", None),
    ],
)
async def test_aws_throttles_with_the_status_400(code, cause):
    response = web.json_response({"__type": f"com.amazonaws.dynamodb#{code}"}, status=400)
    assert find_failure_cause(await catch(ask_dynamodb, response)) is cause


@pytest.mark.parametrize(("status", "cause"), [(503, OUTAGE), (429, QUOTA), (404, None)])
async def test_a_status_on_which_urllib3_has_given_up(status, cause):
    async def ask(url, timeout_s):
        retry = urllib3.Retry(0, allowed_methods=None, status_forcelist=[status])
        with requests.Session() as session:
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
            await asyncio.to_thread(session.post, url, timeout=timeout_s)

    error = await catch(ask, web.Response(status=status))
    assert isinstance(error, requests.exceptions.RetryError)
    assert find_failure_cause(error) is find_failure_cause(error.args[0]) is cause


@pytest.mark.parametrize(("status", "cause"), [(503, OUTAGE), (403, None)])
async def test_a_status_of_a_proxy(status, cause):
    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status)
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with httpx2.AsyncClient(proxy=f"http://{address}", trust_env=False) as client:
            with pytest.raises(httpx2.ProxyError) as caught:
                await client.get(f"https://{address}")
    assert find_failure_cause(caught.value) is cause


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("throttlingException", QUOTA),
        ("serviceUnavailableException", OUTAGE),
        ("modelStreamErrorException", UNKNOWN),
        ("validationException", None),
    ],
)
def test_errors_within_an_event_stream_of_aws(code, cause):
    error = botocore.exceptions.EventStreamError({"Error": {"Code": code}}, "ConverseStream")
    assert find_failure_cause(error) is cause


def test_only_the_wrappers_of_boto3_count_without_a_cause():
    cut_off = botocore.exceptions.ResponseStreamingError(error="broken")
    short = botocore.exceptions.IncompleteReadError(actual_bytes=1, expected_bytes=2)
    upload = type("S3UploadFailedError", (Exception,), {})()
    download = type("RetriesExceededError", (Exception,), {"last_exception": short})()
    mistake = KeyError()
    upload.__context__ = mistake.__context__ = cut_off
    assert [*map(find_failure_cause, (upload, download, mistake))] == [UNKNOWN, UNKNOWN, None]


async def test_grpc_statuses(monkeypatch):
    # Otherwise its handlers would run, and log, in the subprocesses of later tests.
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    grpc = importlib.import_module("grpc")

    def respond(request, context):
        context.abort(grpc.StatusCode[request.decode()], "sorry")

    async def find_causes(request):
        with grpc.insecure_channel(address) as channel, pytest.raises(grpc.RpcError) as blocking:
            channel.unary_unary("/mock/Call")(request)
        async with grpc.aio.insecure_channel(address) as channel:
            with pytest.raises(grpc.RpcError) as awaited:
                await channel.unary_unary("/mock/Call")(request)
        return {find_failure_cause(blocking.value), find_failure_cause(awaited.value)}

    handlers = {"Call": grpc.unary_unary_rpc_method_handler(respond)}
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("mock", handlers)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            assert await find_causes(b"INVALID_ARGUMENT") == {None}
            assert await find_causes(b"RESOURCE_EXHAUSTED") == {QUOTA}
            assert await find_causes(b"DEADLINE_EXCEEDED") == {UNKNOWN}
            assert await find_causes(bytes(5 * 2**20)) == {None}, "above the limit of 4 MiB"
        finally:
            server.stop(0).wait()
    assert await find_causes(b"OK") == {OUTAGE}
