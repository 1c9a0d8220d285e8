"""Tracks whether the application has ended a job's claim. The cluster reports such a claim as lost, like any other."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator

from .errors import OutcomeUnknown


class Claim:
    """The acks and nacks of one delivery. Any thread may send them."""

    def __init__(self) -> None:
        #: An ack or a nack was applied, or its outcome is unknown.
        self.is_ended = False
        self._in_flight: set[object] = set()

    @property
    def may_be_ended(self) -> bool:
        # `ending` writes these in the opposite order, so another thread cannot miss both.
        return bool(self._in_flight) or self.is_ended


@contextlib.contextmanager
def ending(claims: Collection[Claim]) -> Iterator[set[Claim]]:
    """Surrounds a request that acks or nacks. The caller removes rejected claims from the yielded set."""
    request = object()
    ended = set(claims)
    for claim in claims:
        claim._in_flight.add(request)
    try:
        yield ended
    except Exception as error:
        if not isinstance(error, OutcomeUnknown):
            ended.clear()
        raise
    finally:
        for claim in ended:
            claim.is_ended = True
        for claim in claims:
            claim._in_flight.discard(request)
