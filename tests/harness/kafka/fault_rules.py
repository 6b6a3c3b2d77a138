"""Rules that inject faults into the requests passing through a proxy, and record the outcome.

Rules are tried in the order of their creation, and exhausted rules are skipped, so the same
requests get the same faults in every run.
"""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class Fault(Enum):
    """What happens to a request, or to its response."""

    COUNT = "pass it on and count it"
    DELAY_REQUEST = "pass it on after delay_s"
    HOLD_REQUEST = "pass it on after release()"
    DROP_REQUEST = "never pass it on"
    CUT_BEFORE = "close the connection in its place"
    DUPLICATE = "pass it on twice; the second response is swallowed"
    DUPLICATE_LATE = "pass it on, and once more after release(); that response is swallowed"
    DELAY_RESPONSE = "pass the response on after delay_s"
    HOLD_RESPONSE = "pass the response on after release()"
    DROP_RESPONSE = "never pass the response on"
    CUT_AFTER = "close the connection in place of the response"
    REFUSE_PRODUCE = "let the broker refuse a Produce; pass the response on after release()"
    FAIL_READ = "let the broker say that it failed to read the first partition of a Fetch"
    NOT_LEADER = "let the broker say that it does not lead the first partition of a Fetch"
    NO_BROKERS = "let a Metadata response list no broker, as that of a fenced broker does"
    FUTURE_EPOCH = "let a Metadata response give partition 0 a leader epoch that never existed"
    NO_LEADER = "let a Metadata response say that partition 0 has no leader"
    REWRITE = "pass on the response as the rule's function has changed it"


RESPONSE_FAULTS = {
    Fault.DELAY_RESPONSE,
    Fault.HOLD_RESPONSE,
    Fault.REFUSE_PRODUCE,
    Fault.DROP_RESPONSE,
    Fault.CUT_AFTER,
}


RULE_TIMEOUT_S = 500.0
"""Shorter than a test's own timeout, which cannot interrupt a waiting thread."""


@dataclass(eq=False, slots=True)
class Rule:
    """A fault for matching requests, and its outcomes. Created by a proxy's ``rule``."""

    what: str
    fault: Fault
    matches: Callable[[Any], bool]
    skip: int
    times: int
    delay_s: float
    loop: asyncio.AbstractEventLoop
    change: Callable[[Any, bytes], bytes] | None = None
    seen: int = 0
    hit: list[Any] = field(default_factory=list)
    answers: list[int] = field(default_factory=list)
    """Error codes, in order, of the responses to duplicates, to requests with a response fault, and
    to requests that outlived their connection; 0 is success.
    """
    _released: asyncio.Event = field(default_factory=asyncio.Event)
    _changed: threading.Condition = field(default_factory=threading.Condition)

    @property
    def hits(self) -> int:
        """The number of requests that the fault has been applied to."""
        return len(self.hit)

    def release(self) -> None:
        """Release the held requests and responses, and hold no further ones."""
        self.loop.call_soon_threadsafe(self._released.set)

    def wait_hit(self, hits: int = 1) -> None:
        """Wait until the fault has been applied to ``hits`` requests."""
        self._wait(lambda: self.hits >= hits, f"{hits} hits, {self.hits} so far")

    def wait_answer(self, count: int = 1) -> int:
        """Wait until ``count`` responses are recorded; return the last one's error code."""
        self._wait(lambda: len(self.answers) >= count, f"{count} answers")
        return self.answers[count - 1]

    def _wait(self, done: Callable[[], bool], what: str) -> None:
        with self._changed:
            reached = self._changed.wait_for(done, RULE_TIMEOUT_S)
        assert reached, f"not within {RULE_TIMEOUT_S:.0f} s: {what} ({self.fault}: {self.what})"

    async def wait_released(self) -> None:
        """Wait, on the proxy's loop, until the rule is released."""
        await self._released.wait()

    def let_go(self) -> None:
        """Like ``release``, but called on the proxy's loop."""
        self._released.set()

    def takes(self, request: Any) -> bool:
        """Count a request and return whether the fault applies to it. Proxy loop only."""
        if self.hits >= self.times or not self.matches(request):
            return False
        self.seen += 1
        if self.seen <= self.skip:
            return False
        with self._changed:
            self.hit.append(request)
            self._changed.notify_all()
        return True

    def answered(self, code: int) -> None:
        """Record the error code of a response to an affected request. Proxy loop only."""
        with self._changed:
            self.answers.append(code)
            self._changed.notify_all()
