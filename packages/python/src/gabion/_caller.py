"""The calls to gabiond, written once for blocking and asynchronous callers."""

import json
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import ClassVar, Literal

from ._decision import Decision, GabionError, Json, Usage
from ._lines import CallFailed, Link, Refused
from ._log import FAILURE_INTERVAL_S, MISTAKE_INTERVAL_S, ThrottledLog
from ._service import Service
from ._values import OBJECT, hits_of, json_of, key_text, quoted

DEFAULT_TIMEOUT_S = 1
# How often `wait` asks a gabiond that gives no verdict.
OUTAGE_PAUSE_S = 0.2
ANY_OBJECT = f":{quoted(OBJECT)}"
USAGE_FIELDS = ("used", "limit", "remaining", "reset")

OnError = Literal["allow", "deny"]


def checked_timeout(timeout: float) -> float:
    if not isinstance(timeout, int | float) or not 0 < timeout < float("inf"):
        raise ValueError(f"a timeout must be a number of seconds above 0, not {timeout!r}")
    return timeout


def domain_of_code(application: str) -> str:
    return f"code:{application}"


class Question:
    """The rules that a call asks. A limit builds it once, to keep a request's work small."""

    def __init__(self, domain: str, rules: Sequence[str] | None, *, will_report: bool) -> None:
        if isinstance(rules, str):
            raise TypeError(f"rules must be a list of names, such as [{rules!r}]")
        self.domain = domain
        self.is_of_code = domain.startswith(domain_of_code(""))
        self.rules = rules
        self.start = f'{{"domain":{quoted(domain)},'
        if rules is not None:
            self.start += f'"rules":{json.dumps(list(rules))},'
        if will_report:
            self.start += '"will_report":true,'
        self.start += '"attributes":'


class Caller:
    substitute: ClassVar[Callable[[Service], Service] | None] = None
    """Set during a test, to give another service in place of the application's."""

    def __init__(
        self, service: Service, link: Link, domain: str, timeout: float | None, on_error: OnError
    ) -> None:
        if on_error not in ("allow", "deny"):
            raise ValueError(f"on_error must be 'allow' or 'deny', not {on_error!r}")
        self.service = service
        self.link = link
        self.domain = domain
        self._timeout_s = None if timeout is None else checked_timeout(timeout)
        self._on_error = on_error
        self._failures = ThrottledLog(FAILURE_INTERVAL_S)
        self._unmatched = ThrottledLog(MISTAKE_INTERVAL_S)
        self._objects = ThrottledLog(MISTAKE_INTERVAL_S)

    def _service(self) -> Service:
        return self.service if Caller.substitute is None else Caller.substitute(self.service)

    def address(
        self, key: object, rules: Sequence[str] | None, *, will_report: bool = False
    ) -> tuple[Question, object]:
        """The question and the attributes for rules of the policy, or for limits from code."""
        limits = self.service.limits
        if not rules or rules[0] not in limits:
            if rules and limits and isinstance(key, str | int):
                raise ValueError(f"no limit has the name {rules[0]!r}, and a rule needs a dict")
            return Question(self.domain, rules, will_report=will_report), key
        # A limit with several rates has further rules, such as `login:2`.
        names = [name for name in limits if name in rules or name.rpartition(":")[0] in rules]
        question = Question(domain_of_code(self.service.name), names, will_report=will_report)
        if isinstance(key, Mapping):
            return question, key
        return question, {limits[name]["by"]: key_text(key) for name in names}

    async def check(
        self,
        question: Question,
        attributes: object,
        cost: float,
        timeout: float | None = None,
        earlier: str = "",
        deadline_s: float | None = None,
    ) -> Decision:
        """`earlier` has the calls that the same request has made before.

        `deadline_s` is the longest wait in a queue, in place of a stated timeout.
        """
        text = json_of(attributes)
        own_call = question.start + text
        if cost != 1:
            own_call += f',"cost":{hits_of(cost)}'
        timeout_s = self._timeout_s if timeout is None else checked_timeout(timeout)
        service = self.service if Caller.substitute is None else self._service()
        if text == "[]" or not service.is_enabled:
            return Decision(allowed=True)
        call = f'{own_call},"after":[{earlier}]' if earlier else own_call
        deadline_s = deadline_s or timeout_s
        body = call + "}" if deadline_s is None else with_deadline(call, deadline_s)
        timeout_s = timeout_s or DEFAULT_TIMEOUT_S
        link = self.link
        is_of_code = question.is_of_code
        try:
            try:
                status, answer = await service.call(link, "/check", body, timeout_s, is_of_code)
            except CallFailed as failure:
                if not failure.may_have_counted:
                    raise
                # This gives a verdict, and cannot count the request twice.
                body = call + ',"counts":false}'
                status, answer = await service.call(link, "/check", body, timeout_s, is_of_code)
                own_call = ""
            if "allowed" not in answer:
                raise Refused(f"status {status} {answer.get('error')!r}")
        except CallFailed as failure:
            return self._without_verdict(service, failure)
        decision = Decision._of(answer)
        decision._own_call = own_call
        decision._call = call
        decision._domain = question.domain
        if not decision._is_matched or ANY_OBJECT in text:
            self._warn_of_mistakes(decision, text)
        return decision

    def _without_verdict(self, service: Service, failure: CallFailed) -> Decision:
        outcome = "admitted" if self._on_error == "allow" else "denied"
        self._failures.warn(
            f"no verdict from {service.label}, so requests are {outcome}: {failure}"
        )
        decision = Decision(allowed=True, error=str(failure))
        if self._on_error == "deny":
            decision = Decision(
                False, {"retry-after": "1"}, retry_after=1, status=503, error=str(failure)
            )
        decision._can_pass = failure.may_pass
        return decision

    def _warn_of_mistakes(self, decision: Decision, attributes_json: str) -> None:
        parsed = json.loads(attributes_json)
        descriptors = parsed if isinstance(parsed, list) else [parsed]
        # The package's own gabiond says so in the same log.
        if not decision._is_matched and self.service.sidecar is None:
            names = [name for descriptor in descriptors for name in descriptor]
            self._unmatched.warn(
                f"no rule of the domain {decision._domain!r} applied to the keys {names}; if that"
                " is a mistake, gabiond's log names the nearest rule"
            )
        # This is not an error, because a request's JSON body can supply such a value.
        names = [name for one in descriptors for name, value in one.items() if value == OBJECT]
        if names:
            self._objects.warn(
                f"the keys {names} have objects as values, and all objects share one limit;"
                " pass an id instead"
            )

    async def finish(
        self,
        decision: Decision,
        *,
        cost: float | None = None,
        status: int | None = None,
        attributes: object = None,
        keeps_slot: bool = False,
    ) -> None:
        """Reports what is due: the status once, and the release of the slot once."""
        fields = "" if cost is None else f',"cost":{hits_of(cost)}'
        if status is not None:
            fields += f',"status":{int(status)}'
        if attributes is not None:
            fields += f',"attributes":{json_of(attributes)}'
        due = ""
        if decision._awaits_status and status is not None:
            decision._awaits_status = False
            due += f',"check":{decision._call}}}'
        if decision._holds_slot and not keeps_slot:
            decision._holds_slot = False
            due += f',"slot":"{decision.slot}"'
        if due:
            await self._report(f'{{"domain":{quoted(decision._domain)}{due}{fields}}}')

    async def withdraw(self, decision: Decision) -> None:
        """Ends an admitted request that has not reached its handler, and gives back its quota."""
        if not decision._own_call:
            return
        slot = json.dumps(decision.slot if decision._holds_slot else None)
        decision._holds_slot = False
        decision._awaits_status = False
        await self._report(f'{{"check":{decision._call}}},"slot":{slot},"served":false}}')

    async def _report(self, body: str) -> None:
        try:
            await self._ask("/finish", body, needs_limits=False)
        except GabionError as error:
            self._failures.warn(f"the end of a request was not confirmed: {error}")

    async def _ask(self, path: str, body: str, *, needs_limits: bool) -> Json:
        service = self._service()
        timeout_s = self._timeout_s or DEFAULT_TIMEOUT_S
        try:
            status, answer = await service.call(self.link, path, body, timeout_s, needs_limits)
        except CallFailed as failure:
            raise GabionError(f"no answer from {service.label}: {failure}") from None
        if status != 200:
            raise GabionError(answer.get("error"))
        return answer

    async def _ask_about_key(self, path: str, rule: str, key: object) -> list[Json]:
        """Asks about each rule of the limit `rule`."""
        question, attributes = self.address(key, [rule])
        text = json_of(attributes)
        if not self._service().is_enabled:
            return []
        start = f'{{"domain":{quoted(question.domain)},"attributes":{text},"rule":'
        bodies = [f"{start}{quoted(name)}}}" for name in question.rules or []]
        return [await self._ask(path, body, needs_limits=question.is_of_code) for body in bodies]

    async def usage(self, rule: str, key: object) -> Usage:
        answers = await self._ask_about_key("/usage", rule, key)
        usages = [Usage(*(answer[name] for name in USAGE_FIELDS)) for answer in answers]
        return min(usages, key=lambda usage: usage.remaining or 0, default=Usage(0))

    async def reset(self, rule: str, key: object) -> bool:
        return any(answer["found"] for answer in await self._ask_about_key("/reset", rule, key))

    async def wait(
        self, key: object, cost: float, rules: Sequence[str] | None, timeout: float | None
    ) -> Decision:
        question, attributes = self.address(key, rules)
        end_s = None if timeout is None else time.monotonic() + checked_timeout(timeout)
        while True:
            left_s = None if end_s is None else max(end_s - time.monotonic(), 0.001)
            decision = await self.check(question, attributes, cost, deadline_s=left_s)
            if not decision._can_pass:
                raise GabionError(decision.error or f"the cost never fits into {decision.rule}")
            if not decision._is_matched:
                raise GabionError(f"no rule of the domain {question.domain!r} applies to the call")
            is_counted = bool(decision._own_call) or not self._service().is_enabled
            if decision.allowed and decision.error is None and is_counted:
                return decision
            # Callers that were denied together should not all return together.
            pause_s = OUTAGE_PAUSE_S if decision.error else decision.retry_after
            pause_s += random.uniform(0, min(pause_s / 10, 1))
            if end_s is not None and time.monotonic() + pause_s > end_s:
                raise GabionError(f"the call's turn has not come within {timeout} s")
            await self.link.sleep(pause_s)

    async def prepare(self) -> None:
        """Starts gabiond and declares the limits before the first request needs them."""
        if self._service().is_enabled:
            body = json.dumps({"application": self.service.name, "limits": []})
            with suppress(GabionError):  # the first request reports it
                await self._ask("/limits", body, needs_limits=True)


def with_deadline(call: str, timeout_s: float) -> str:
    """Makes gabiond deny the call in time, if its turn in a queue has not come."""
    return f'{call},"timeout_ms":{int(timeout_s * 1000)}}}'
