"""Finds HTTP requests that are sent again when a record is reprocessed.

Such a repetition is harmful unless the request has a stable idempotency key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from onceflow.engine.execution.record_event import (
    AheadEvent,
    RecordEvent,
    identify_failure_suspects,
)
from onceflow.operate.simulation.http_stub import HttpRequest, Responder
from onceflow.operate.simulation.report import Finding, FindingKind
from onceflow.operate.simulation.sandbox_messages import OperationOrigin, StubResponse
from onceflow.operate.simulation.source_line_attribution import (
    OperationOriginTracker,
    current_event,
    format_frame_location,
    get_event_identity,
    is_callback_event,
)

_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_IDEMPOTENT_METHODS: Final = frozenset({"PUT", "DELETE"})
"""HTTP methods that are safe to repeat with the same URL (RFC 9110, section 9.2.2)."""


@dataclass(slots=True)
class _AttemptHttpRequests:
    """The HTTP requests that one line of code sent during one attempt to process a record.

    If the record is reprocessed, the new attempt gets a new instance.
    """

    event: RecordEvent
    requests: list[HttpRequest] = field(default_factory=list[HttpRequest])


class HttpCallRecorder:
    """Responds to a simulated application's HTTP requests, and detects unsafe repeats.

    A repeat is unsafe if reprocessing a record sends a non-idempotent request again without a
    stable idempotency key.

    Attributes:
        findings: Maps each line of code to the finding for its first unsafe repeat.
        unanswered: The endpoints that got the default response, because no configured response
            matched.
        on_first_call: Called the first time that a line of code sends a request with side effects.
    """

    def __init__(
        self, responses: Sequence[StubResponse], origins: OperationOriginTracker, seed: int
    ) -> None:
        self.findings: dict[str | None, Finding] = {}
        self.unanswered: dict[str | None, str] = {}
        self.on_first_call: Callable[[], None] | None = None
        self._responses = responses
        self._origins = origins
        self._seed = seed
        self._attempts: dict[object, list[_AttemptHttpRequests]] = {}
        self._lines = set[str | None]()

    def create_responder(self) -> Responder:
        """Return a stub function that answers the HTTP request that the app is about to send.

        This method notes which line of code sends the request, and for which record. The stub
        uses both to detect that a request is sent again when the record is reprocessed.
        """
        frame = self._origins.code.find_innermost_frame()
        origin = self._origins.capture_origin(frame and format_frame_location(frame))
        event = current_event()
        return partial(
            self._respond, origin, event and self._get_first_and_latest_attempts(event, origin)
        )

    def _get_first_and_latest_attempts(
        self, event: RecordEvent, origin: OperationOrigin
    ) -> tuple[_AttemptHttpRequests, _AttemptHttpRequests]:
        """Return the HTTP requests of the first and the current attempt to process a record.

        Only requests from the line of code in ``origin`` are included. If the current attempt is
        new, this call starts tracking it.
        """
        if isinstance(event, AheadEvent):
            records: object = tuple(event.offsets)
        else:
            records = (
                None if is_callback_event(event) else identify_failure_suspects(event).culprits
            )
        identity = (origin.agent, origin.code, get_event_identity(event), records)
        attempts = self._attempts.setdefault(identity, [])
        current = next((each for each in attempts if each.event is event), None)
        if current is None:
            attempts.append(current := _AttemptHttpRequests(event))
        return attempts[0], current

    def _respond(
        self,
        origin: OperationOrigin,
        attempts: tuple[_AttemptHttpRequests, _AttemptHttpRequests] | None,
        request: HttpRequest,
    ) -> StubResponse:
        response = next(
            (each for each in self._responses if _stub_matches_request(each, request)), None
        )
        if response is None:
            self.unanswered.setdefault(origin.code, _format_endpoint(request))
            response = StubResponse()
        if attempts is None or response.idempotent or request.method in _SAFE_METHODS:
            return response
        first, current = attempts
        if first is not current and (earlier := _find_repeated_request(request, first, current)):
            self._check_repeated_request(origin, earlier, request)
        current.requests.append(request)
        if origin.code not in self._lines:
            self._lines.add(origin.code)
            if self.on_first_call is not None:
                self.on_first_call()
        return response

    def _check_repeated_request(
        self, origin: OperationOrigin, earlier: HttpRequest, request: HttpRequest
    ) -> None:
        keys = _get_idempotency_key(earlier), _get_idempotency_key(request)
        is_idempotent = request.method in _IDEMPOTENT_METHODS and request.url == earlier.url
        if is_idempotent or (keys[0] is not None and keys[0] == keys[1]):
            return
        if keys == (None, None):
            kind, problem, evidence = FindingKind.REPEATED_CALL, "without an idempotency key", ""
        else:
            kind, problem = FindingKind.UNSTABLE_KEY, "with a different idempotency key"
            evidence = f"first attempt: {keys[0]}\nlater attempt: {keys[1]}"
        finding = Finding(
            kind,
            f"{_format_endpoint(request)} was repeated {problem} when its record was reprocessed.",
            "Send faust.current_event().idempotency_key(), or an id from the record, in the header "
            "Idempotency-Key. If repeating the request is harmless, declare it as idempotent in "
            "the responses.",
            origin.code,
            origin.agent,
            origin.record,
            self._seed,
            evidence,
        )
        self.findings.setdefault(origin.code, finding)


def _find_repeated_request(
    request: HttpRequest, first: _AttemptHttpRequests, current: _AttemptHttpRequests
) -> HttpRequest | None:
    """Return the earlier HTTP request that ``request`` repeats, or None.

    ``request`` was sent while a record was being reprocessed. ``first`` has the requests from
    the first attempt to process that record. ``current`` has those of this attempt so far.

    Requests are matched by idempotency key, or by URL if ``request`` has no key. Without such
    a match, they are matched by position: the second request of this attempt repeats the
    second request of the first attempt.
    """
    key = _get_idempotency_key(request)
    for earlier in first.requests:  # concurrent requests may be made in another order
        if (_get_idempotency_key(earlier) == key) if key else (earlier.url == request.url):
            return earlier
    position = len(current.requests)
    return first.requests[position] if position < len(first.requests) else None


def _get_idempotency_key(request: HttpRequest) -> str | None:
    return next((value for name, value in request.headers.items() if "idempoten" in name), None)


def _stub_matches_request(response: StubResponse, request: HttpRequest) -> bool:
    urls = (request.url, request.url.partition("?")[0])
    has_method = response.method is None or response.method.upper() == request.method
    return has_method and any(fnmatchcase(url, response.url) for url in urls)


def _format_endpoint(request: HttpRequest) -> str:
    """Return the method and the URL, without the credentials and the query."""
    url = urlsplit(request.url)
    return f"{request.method} {url.scheme}://{url.netloc.rpartition('@')[2]}{url.path}"
