"""What the clients return and raise."""

from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Self

Json = dict[str, Any]

PHRASES = {status.value: status.phrase for status in HTTPStatus}


class GabionError(Exception):
    """gabiond has refused a call or a configuration, or could not be asked."""


@dataclass(frozen=True, slots=True)
class Usage:
    """What a key has used under a rule. `limit` and `remaining` are `None` if it is unlimited."""

    used: int
    limit: int | None = None
    remaining: int | None = None
    reset: int | None = None
    """Seconds until the window ends, or the token bucket is full again."""


@dataclass
class Decision:
    """gabiond's answer for one request. It is true if the request is allowed."""

    allowed: bool
    headers: dict[str, str] = field(default_factory=dict)
    """The headers for your own response, with names in lower case."""
    rule: str | None = None
    """The rule that denied or has the least left; `None` if no rule applied."""
    limit: int | None = None
    remaining: int | None = None
    reset: int | None = None
    """Seconds until the verdict can change."""
    slot: str | None = None
    """Set if the request holds a slot or a reservation, which `finish` releases."""
    retry_after: float = 0
    """Seconds until a denied request can pass."""
    status: int = 200
    """The status for a denial: the rule's `status` or 429, or 503 if `on_error` has denied."""
    body: str | None = None
    """The rule's own body for a denial."""
    content_type: str | None = None
    error: str | None = None
    """Set if gabiond gave no verdict."""

    # The JSON of its call without the closing brace, alone and with the request's earlier calls.
    _own_call = ""
    _call = ""
    _domain = ""
    _holds_slot = False
    _awaits_status = False
    _can_pass = True
    _is_matched = True

    def __bool__(self) -> bool:
        return self.allowed

    @classmethod
    def _of(cls, answer: Json) -> Self:
        get = answer.get
        decision = cls(
            answer["allowed"],
            answer["headers"],
            get("rule"),
            get("limit"),
            get("remaining"),
            get("reset"),
            get("slot"),
        )
        if decision.allowed:
            decision._holds_slot = "slot" in answer
            decision._awaits_status = "awaits_status" in answer
            decision._is_matched = "unmatched" not in answer
            return decision
        denial = answer["denial"]
        decision.status = denial["status"]
        decision.body = denial.get("body")
        decision.content_type = denial.get("content_type")
        decision._can_pass = "retry_after_ms" in answer or decision.rule is None
        wait_s = get("retry_after_ms", 0) / 1000
        decision.retry_after = wait_s or float(decision.headers.get("retry-after", 1))
        return decision

    def _denial(self) -> tuple[str, bytes]:
        """The content type and the body of a denial: the rule's, or else plain text."""
        body = self.body or f"{PHRASES.get(self.status, 'Denied')}\n"
        return self.content_type or "text/plain", body.encode()
