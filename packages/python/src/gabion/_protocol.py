"""Writes the calls to `/json`, and reads the answers. Both clients share this; it does no I/O."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

Descriptor = Mapping[str, object]
"""The keys of a rule, and their values for one request: `{"user": 42}`."""
Descriptors = Descriptor | Sequence[Descriptor]

MISSING = "(missing)"
"""Replaces `None` and empty text, for which gabiond can skip a rule."""

OBJECT = "(object)"
"""Replaces a value whose text does not identify it, such as a user object in place of its id."""

# gabiond refuses an oversized call or cost, and a refused call is admitted.
TOO_LONG = "(too long)"
MAX_VALUE_BYTES = 65_536
MAX_COST = 2**53 - 1

Json = dict[str, Any]


@dataclass
class Decision:
    """gabiond's answer for one request. It is true if the request is allowed."""

    allowed: bool
    limit: int | None = None
    """The limit of the rule that denied or has the least left; `None` if no rule applied."""
    remaining: int | None = None
    retry_after: float = 0
    """Seconds until a denied request can pass."""
    headers: dict[str, str] = field(default_factory=dict)
    """The headers for your own response, with names in lower case."""
    slot: str | None = None
    """Set if the request holds a slot or a reservation, which `finish` releases."""
    error: str | None = None
    """Set if the request is allowed only because gabiond gave no verdict."""
    _unfinished: list[Json] = field(default_factory=list, repr=False, compare=False)

    def __bool__(self) -> bool:
        return self.allowed


class Reply(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes


def text_of(value: object) -> str:
    if isinstance(value, Enum):
        value = value.value
    # JavaScript has one type of number, and writes 42.0 as 42.
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e21:
        value = int(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None:
        return MISSING
    # Servers decode headers as Latin-1 too, so a raw header is the same key as a decoded header.
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    # Python's default text holds a memory address, which would be a new key for each request.
    if isinstance(value, Mapping) or (not isinstance(value, str | bytes) and " at 0x" in text):
        return OBJECT
    if len(text.encode(errors="replace")) > MAX_VALUE_BYTES:
        return TOO_LONG
    return text or MISSING


def entries_of(descriptor: Descriptor) -> list[Json]:
    return [{"key": key, "value": text_of(value)} for key, value in descriptor.items()]


def hits_of(cost: float) -> int:
    if not cost >= 0:
        raise ValueError(f"a cost must be a number of at least 0, not {cost!r}")
    return math.ceil(min(cost, MAX_COST))


def check_call(descriptors: Descriptors, cost: float) -> list[Json]:
    """The descriptors of the call that asks for a decision."""
    listed = descriptors if isinstance(descriptors, list | tuple) else [descriptors]
    call = []
    for descriptor in listed:
        if not isinstance(descriptor, Mapping):
            kind = type(descriptor).__name__
            raise TypeError(f"a descriptor must be a dict such as {{'user': 42}}, not {kind}")
        call.append({"entries": entries_of(descriptor), "hitsAddend": hits_of(cost)})
    return call


def finish_call(
    decision: Decision, cost: float | None, status: int | None, attributes: Descriptor | None
) -> list[Json]:
    """The descriptors of the call that ends a request; none if there is nothing left to report."""
    hits = {} if cost is None else {"hitsAddend": hits_of(cost)}
    checked = decision._unfinished
    decision._unfinished = []
    outcome = [] if status is None else entries_of({"status": status})
    call = []
    if checked and decision.slot:
        release = entries_of({"gabion_slot": decision.slot, **(attributes or {})})
        call.append({"entries": release + outcome, **hits})
    if outcome:
        call += [{**sent, "entries": sent["entries"] + outcome, **hits} for sent in checked]
    return call


def answer_of(reply: Reply) -> Json:
    """Raises a ValueError unless the reply has a verdict."""
    if reply.status not in (200, 429) or b'"overallCode"' not in reply.body:
        reason = reply.body[:200].decode(errors="replace").strip()
        raise ValueError(f"status {reply.status} {reason!r}; check the URL and the call")
    answer: Json = json.loads(reply.body)
    return answer


def decision_of(reply: Reply, answer: Json, call: list[Json]) -> Decision:
    # The reply's own copies are valid headers, unlike the copies in the body.
    names = {header["key"].lower() for header in answer.get("responseHeadersToAdd", [])}
    headers = {
        name.lower(): value
        for name, value in reply.headers.items()
        if name.lower() in names and not name.lower().startswith("content-")
    }
    metadata = answer.get("dynamicMetadata", {})
    decision = Decision(reply.status == 200, headers=headers, slot=metadata.get("slot"))
    limited = [status for status in answer.get("statuses", []) if "currentLimit" in status]
    if limited:
        tightest = min(limited, key=lambda s: (s["code"] == "OK", s.get("limitRemaining", 0)))
        decision.limit = tightest["currentLimit"].get("requestsPerUnit", 0)
        decision.remaining = tightest.get("limitRemaining", 0)
    if decision.allowed:
        decision._unfinished = call
    else:
        wait_ms = metadata.get("retry_after_ms", 0)
        decision.retry_after = wait_ms / 1000 or float(headers.get("retry-after", 1))
    return decision


def object_keys(call: list[Json]) -> list[str]:
    """The keys whose values were replaced by `OBJECT`."""
    return [entry["key"] for sent in call for entry in sent["entries"] if entry["value"] == OBJECT]


def unmatched_keys(answer: Json, call: list[Json]) -> list[str] | None:
    """The keys of the first descriptor to which no rule applied, not even a dry run."""
    for sent, status in zip(call, answer.get("statuses", []), strict=False):
        if status.keys() == {"code"} and answer["overallCode"] == "OK":
            return [entry["key"] for entry in sent["entries"]]
    return None
