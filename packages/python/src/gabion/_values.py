"""Turns the attributes and the cost of a request into the JSON that gabiond takes."""

import math
from collections.abc import Mapping, Sequence
from enum import Enum
from json.encoder import encode_basestring_ascii as quoted

__all__ = ["quoted"]

Descriptor = Mapping[str, object]
"""The attributes of one request: `{"user": 42}`."""
Descriptors = Descriptor | Sequence[Descriptor]

MISSING = "(missing)"
"""Replaces `None` and empty text, for which gabiond would skip a rule."""

OBJECT = "(object)"
"""Replaces a value whose text does not identify it, such as a user object in place of its id."""

# gabiond refuses an oversized call or cost, and a refused call is admitted.
TOO_LONG = "(too long)"
MAX_VALUE_BYTES = 65_536
MAX_COST = 2**53 - 1
# Text of this length fits, even if every character takes four bytes.
SHORT_VALUE_LENGTH = MAX_VALUE_BYTES // 4


def text_of(value: object) -> str:
    if type(value) is str and 0 < len(value) <= SHORT_VALUE_LENGTH:
        return value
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


def key_text(value: object) -> str:
    """The key of a limit from code. Several values make one key."""
    if isinstance(value, list | tuple):
        return f"[{','.join(quoted(text_of(part)) for part in value)}]"
    return text_of(value)


def json_of(attributes: object) -> str:
    """One descriptor as an object, or several as a list."""
    if type(attributes) is not dict:
        if isinstance(attributes, list | tuple):
            return f"[{','.join(json_of(as_descriptor(one)) for one in attributes)}]"
        attributes = as_descriptor(attributes)
    text = ""
    for name, value in attributes.items():
        text += f",{quoted(name)}:{quoted(text_of(value))}"
    return f"{{{text[1:]}}}"


def as_descriptor(attributes: object) -> Descriptor:
    if not isinstance(attributes, Mapping):
        kind = type(attributes).__name__
        raise TypeError(f"a descriptor must be a dict such as {{'user': 42}}, not {kind}")
    return attributes


def hits_of(cost: float) -> int:
    if not cost >= 0:
        raise ValueError(f"a cost must be a number of at least 0, not {cost!r}")
    return math.ceil(min(cost, MAX_COST))
