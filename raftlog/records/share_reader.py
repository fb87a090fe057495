"""Reads records as a member of a share group: each record goes to one member, which acknowledges it."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from typing import Final

from raftlog.client.session import Session

from .reader import POLL_S, Events
from .text import Consumed

ACCEPT: Final = "accept"
RELEASE: Final = "release"
REJECT: Final = "reject"
JOIN_S_MAX: Final = 15.0  # The longest wait for the first records.
LOCK_S_MIN: Final = 1.0  # No group has shorter locks.


class ShareReader:
    """A member of a share group. Call `close` at the end."""

    def __init__(self, session: Session, topics: Sequence[str], group: str, *, events: Events, decode: Callable[[Consumed], Consumed] | None) -> None:
        """Join the group. Raises Unreachable."""
        from .share_fetcher import ShareFetcher  # It imports the whole protocol, which --help does not need.

        self._session, self._group, self._events, self._decode = session, group, events, decode
        self._fetcher = ShareFetcher(session, group, topics)

    def close(self) -> None:
        """Leave the group. Records that were not acknowledged go to other members."""
        self._fetcher.close()

    def records(self, *, answer: str, count: int | None = None, follow: bool = False, may_repeat: bool = True) -> Generator[Consumed]:
        """Yield records, and acknowledge them with `answer` after `Events.flush`. Without `follow`, end when no more come. Raises ClientError.

        Unless `may_repeat`, it ends after it has released one fetch: more rounds would use up the record's deliveries.
        """
        from .acquired import ACCEPTED, REJECTED, RELEASED

        kind = {ACCEPT: ACCEPTED, RELEASE: RELEASED, REJECT: REJECTED}[answer]
        yielded = 0
        quiet_since_s, quiet_s_max = time.monotonic(), JOIN_S_MAX
        while yielded != count and (follow or time.monotonic() - quiet_since_s < quiet_s_max):
            self._events.polling()
            if (delivery := self._fetcher.next(POLL_S)) is None:
                continue
            before, polled_s = yielded, time.monotonic()
            try:
                for part in delivery.parts.values():
                    for record in part.records():
                        yield record if self._decode is None else self._decode(record)
                        part.handled(record)
                        if (yielded := yielded + 1) == count:
                            break
                    if yielded == count:
                        break
            finally:  # Also if the caller has stopped early.
                self._events.flush()
                was_locked = self._fetcher.acknowledge(delivery, kind)
            if problem := next((part.problem for part in delivery.parts.values() if part.problem), None):
                raise problem
            if not was_locked and (busy_s := time.monotonic() - polled_s) >= LOCK_S_MIN:  # A new leader has no locks either.
                self._events.too_slow(
                    f"group {self._group}: {yielded - before} records of one fetch took {busy_s:.0f} s, and their locks ran out, so they are "
                    "delivered again. Raise the group's share.record.lock.duration.ms, or lower share.partition.max.record.locks"
                )
            if yielded > before:
                if answer == RELEASE and not may_repeat:
                    return
                quiet_since_s, quiet_s_max = time.monotonic(), self._session.timeout_s
