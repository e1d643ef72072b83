"""Turns the options of a limit in code into gabiond's rules, and refuses a mistake at once."""

import re
from collections.abc import Sequence

from ._decision import Json

# A unit's suffix in a policy, and its seconds.
UNITS = {
    "second": ("s", 1),
    "minute": ("m", 60),
    "hour": ("h", 3_600),
    "day": ("d", 86_400),
    "week": ("w", 604_800),
    "month": ("mo", 30 * 86_400),
    "year": ("y", 365 * 86_400),
}
WORDS = {word: unit for name, unit in UNITS.items() for word in (name, f"{name}s", unit[0])}
RATE = re.compile(r"\s*([0-9]+)\s*(?:r?/|per)\s*([0-9]*)\s*([a-z]+)\s*", re.IGNORECASE)
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,199}")
PERIOD_MAX_S = 400 * 86_400
COUNT_MAX = 10**15
SLOTS_MAX = 10**9
# A client must not escape the count by leaving before its response.
CLIENT_LEFT = 499


def policy_rate(text: str) -> str:
    """Turns `10 per 2 hours` into `10r/7200s`."""
    match = RATE.fullmatch(text)
    unit = WORDS.get(match[3].lower()) if match else None
    if not match or not unit:
        raise ValueError(f"{text!r} is not a rate; write one such as '5/minute' or '10/2 hours'")
    suffix, unit_s = unit
    count = int(match[1])
    units = int(match[2] or 1)
    if not 1 <= count <= COUNT_MAX or not 1 <= units * unit_s <= PERIOD_MAX_S:
        raise ValueError(f"{text!r} must allow at least 1 request, in a period of up to 400 days")
    return f"{count}r/{suffix}" if units == 1 else f"{count}r/{units * unit_s}s"


def whole_number(option: str, value: object, least: int, most: int) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
        raise ValueError(f"{option} must be a whole number from {least} to {most}, not {value!r}")
    return int(value)


def rule_options(
    rate: str | None, burst: int | None, concurrency: int | None, statuses: Sequence[int] | None
) -> list[Json]:
    """The options of each rule that the limit needs."""
    if rate is not None and not isinstance(rate, str):
        raise TypeError(f"a rate must be text, as in limit('5/minute'), not {rate!r}")
    rates = [] if rate is None else re.split("[;,]", rate)
    rules: list[Json] = [{"rate": policy_rate(one)} for one in rates]
    if burst is not None:
        if len(rules) != 1:
            raise ValueError("burst needs exactly one rate")
        rules[0]["burst"] = whole_number("burst", burst, 1, SLOTS_MAX)
    if statuses is not None:
        if not rules or not isinstance(statuses, list | tuple) or not statuses:
            raise ValueError("statuses needs a rate, and must be a list such as [401]")
        codes = {whole_number("a status", status, 100, 599) for status in statuses}
        for rule in rules:
            rule["statuses"] = sorted(codes | {CLIENT_LEFT})
    if concurrency is not None:
        rules.append({"concurrency": whole_number("concurrency", concurrency, 1, SLOTS_MAX)})
    return rules


def named_rules(name: str, by: str, options: Sequence[Json]) -> list[Json]:
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise ValueError(f"a limit's name must have letters, digits, _, . or -, not {name!r}")
    names = [name, *(f"{name}:{number}" for number in range(2, len(options) + 1))]
    return [{"name": own, "by": by, **rule} for own, rule in zip(names, options, strict=True)]
