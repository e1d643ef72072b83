"""Sees one request through all the limits that it passes."""

from ._caller import Caller
from ._decision import Decision

VISIT = "gabion.visit"
"""Where the scope or the environ has the request's `Visit`."""
HANDLER_FAILED = 500
CLIENT_LEFT = 499


class Visit:
    """The outermost integration creates it, adds its headers to the response, and ends it."""

    __slots__ = ("_admissions", "_status", "is_open", "shown")

    def __init__(self) -> None:
        self.shown: Decision | None = None
        """The denial, or else the decision with the least remaining."""
        self.is_open = False
        """Whether gabiond may await a status or a release."""
        self._admissions: list[tuple[Caller, Decision]] = []
        self._status: int | None = None

    def earlier_calls(self, caller: Caller, domain: str) -> str:
        """The calls that have counted the request in this domain, so that none counts it again."""
        calls = [
            f"{decision._own_call}}}"
            for other, decision in self._admissions
            if decision._domain == domain and other.service.label == caller.service.label
        ]
        return ",".join(calls)

    def admit(self, caller: Caller, decision: Decision) -> None:
        if decision._own_call:
            self._admissions.append((caller, decision))
            self.is_open |= decision._holds_slot or decision._awaits_status
        shown = self.shown
        if shown is None or shown.remaining is None:
            self.shown = decision
        elif decision.remaining is not None and decision.remaining < shown.remaining:
            self.shown = decision

    async def deny(self, decision: Decision) -> None:
        """Takes the request back from the limits that have admitted it."""
        self.shown = decision
        self.is_open = False
        while self._admissions:
            caller, admission = self._admissions.pop()
            await caller.withdraw(admission)

    def is_denied(self) -> bool:
        return self.shown is not None and not self.shown.allowed

    def holds_slot(self) -> bool:
        return any(decision._holds_slot for _, decision in self._admissions)

    async def respond(self, status: int) -> None:
        self._status = status
        for caller, decision in self._admissions:
            if decision._awaits_status:
                await caller.finish(decision, status=status, keeps_slot=True)

    async def end(self, status: int = HANDLER_FAILED) -> None:
        """Releases the slots. `status` is reported only if there was no response."""
        self.is_open = False
        for caller, decision in self._admissions:
            await caller.finish(decision, status=self._status or status)
