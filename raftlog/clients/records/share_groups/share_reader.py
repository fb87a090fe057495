"""Reads records as a member of a share group, where each record goes to one member.

Delivery is at least once. For each fetch, the steps are:

1. The reader yields the records. A record counts as handled when the caller asks for the next one.
2. `Events.flush` lets the caller write out what it has buffered.
3. Only then does the reader acknowledge the handled records, and release the others.

If the caller is slow, the fetcher renews the locks, and the handled records are also acknowledged
in between.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import Code
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record_reader.reader import POLL_S, SILENCE_S_MAX, Events
from raftlog.clients.records.text.record_types import Consumed

if TYPE_CHECKING:
    from .share_fetcher import Delivery

ACCEPT: Final = "accept"
RELEASE: Final = "release"
REJECT: Final = "reject"
JOIN_S_MAX: Final = 15.0  # The longest wait for the first records.
LOCK_S_MIN: Final = 1.0  # The shortest lock duration that a group can have.


class ShareReader:
    """A member of a share group. Call `close` at the end."""

    def __init__(
        self,
        session: Session,
        topics: Sequence[str],
        group: str,
        *,
        events: Events,
        decode: Callable[[Consumed], Consumed] | None,
        client_id: str | None = None,
    ) -> None:
        """Join the group. Raises Unreachable."""
        # It imports the whole protocol, which --help does not need.
        from .share_fetcher import ShareFetcher

        self._session = session
        self._topics = topics
        self._group = group
        self._events = events
        self._decode = decode
        self._prepare_if_new()
        self._join = partial(
            ShareFetcher, session, group, topics, on_outage=events.outage, client_id=client_id
        )
        self._fetcher = self._join()

    def close(self) -> None:
        """Leave the group. Records that were not acknowledged go to other members."""
        self._fetcher.close()

    def records(
        self,
        *,
        answer: str,
        count: int | None = None,
        follow: bool = False,
        may_repeat: bool = True,
    ) -> Generator[Consumed]:
        """Yield records, and acknowledge them with `answer` after `Events.flush`.

        Without `follow`, end when no more come. Raises ClientError.

        Unless `may_repeat`, end after the records of one fetch were released. Further fetches would
        get the same records, and use up their deliveries.
        """
        from .acquired import ACCEPTED, REJECTED, RELEASED

        kind = {ACCEPT: ACCEPTED, RELEASE: RELEASED, REJECT: REJECTED}[answer]
        yielded = 0
        quiet_s_max = math.inf if follow else JOIN_S_MAX
        while yielded != count:
            delivery = self._next(quiet_s_max, None if count is None else count - yielded)
            if delivery is None:
                return

            before = confirmed = yielded
            failure = None
            polled_s = monotonic_s()
            is_finished = False
            try:
                parts = delivery.parts.values()
                for part, record in ((one, each) for one in parts for each in one.records()):
                    yield record if self._decode is None else self._decode(record)
                    part.handled(record)
                    yielded += 1
                    if yielded == count:
                        break
                    if self._fetcher.is_acknowledgement_due:
                        self._events.flush()
                        if failure := self._fetcher.acknowledge(delivery, kind, is_last=False):
                            break
                        confirmed = yielded
                is_finished = True
            finally:  # Also if the caller has stopped early.
                self._events.flush()
                last_failure = self._fetcher.acknowledge(delivery, kind, is_last=True)
                failure = failure or last_failure
                has_lost_locks = (
                    isinstance(failure, Refused) and failure.code == Code.INVALID_RECORD_STATE
                )
                busy_s = monotonic_s() - polled_s
                # Locks are also lost when the leader changes, so the time must fit, too.
                is_too_slow = is_finished and has_lost_locks and busy_s >= LOCK_S_MIN
                if failure is not None and yielded > confirmed and not is_too_slow:
                    self._events.warn(
                        f"group {self._group}: {yielded - confirmed} records may come again, "
                        f"as their acknowledgement failed: {failure}"
                    )

            for part in delivery.parts.values():
                if part.problem:
                    raise part.problem
            if is_too_slow:
                self._events.too_slow(
                    f"group {self._group}: {yielded - before} records of one fetch took "
                    f"{busy_s:.0f} s, and their locks ran out, so "
                    f"{yielded - confirmed} of them are delivered again. "
                    "Raise the group's share.record.lock.duration.ms, or use raftlog.work"
                )
            if yielded > before:
                if answer == RELEASE and not may_repeat:
                    return
                quiet_s_max = math.inf if follow else self._session.timeout_s

    def _poll(self, count_max: int | None, *, follow: bool) -> Delivery | None:
        """Wait a moment for records. With `follow`, join again if the group is gone."""
        try:
            return self._fetcher.next(POLL_S, count_max=count_max)
        except Refused as error:
            # Before the first assignment, this code means that the group is of another type.
            if not (
                follow and error.code == Code.GROUP_ID_NOT_FOUND and self._fetcher.was_assigned
            ):
                raise
        self._events.warn(
            f"group {self._group} no longer exists; joining it as a new group, which starts at "
            "the oldest record unless its share.auto.offset.reset says otherwise"
        )
        self._prepare_if_new()
        self._fetcher.close()
        self._fetcher = self._join()
        return None

    def _prepare_if_new(self) -> None:
        """Give a new group the safe settings. A group that exists may be another program's."""
        from raftlog.clients.admin.queries.cluster import is_raftlog
        from raftlog.clients.admin.queries.groups import describe_group
        from raftlog.clients.admin.share_defaults import prepare_new_group

        with Brokers(self._session) as brokers:
            try:
                if describe_group(brokers, self._group) is None:
                    prepare_new_group(brokers, self._group)
            except Unreachable:
                raise
            except ClientError as error:
                # A member needs no right to see or change configs, and raftlog's defaults are safe.
                if not (isinstance(error, NotAuthorized) and is_raftlog(brokers)):
                    self._events.warn(
                        f"group {self._group} may skip existing records, and keeps no dead "
                        f"letters, because it can't be set up: {error}"
                    )

    def _next(self, quiet_s_max: float, count_max: int | None) -> Delivery | None:
        """Return the next records, or None if the leaders have had none for `quiet_s_max`.

        Raises ClientError, Unreachable.
        """
        quiet_s = failing_s = 0.0
        while quiet_s < quiet_s_max:
            began_s = monotonic_s()
            self._events.polling()
            if (delivery := self._poll(count_max, follow=quiet_s_max == math.inf)) is not None:
                return delivery
            if (trouble := self._fetcher.trouble) is None:
                quiet_s += monotonic_s() - began_s
                continue
            failing_s += monotonic_s() - began_s
            # A reader that follows has no limit, and waits for the cluster.
            if failing_s > SILENCE_S_MAX and quiet_s_max < math.inf:
                raise Unreachable(
                    f"group {self._group}: {trouble}; no record arrived for {SILENCE_S_MAX:.0f} s"
                )
        if not self._fetcher.was_assigned:
            raise Unreachable(
                f"group {self._group} has assigned no partition for {quiet_s_max:.0f} s: "
                "is __share_group_state available?"
            )
        return None
