"""Share sessions: the partitions that a member of a share group fetches from this broker.

Source: KIP-932.

Epoch 0 opens a session, -1 ends it, and each request in between has the next epoch. So a broker
notices lost and repeated requests.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from raftlog.base.errors import (
    InvalidShareSessionEpoch,
    ShareSessionLimitReached,
    ShareSessionNotFound,
)
from raftlog.base.ids import EPOCH_MAX, GroupId, TopicId

INITIAL_EPOCH: Final = 0
FINAL_EPOCH: Final = -1
# A member is active for this long after a fetch. So a member that hangs, or runs a slow job, holds
# up the records that others have failed for at most this long.
ACTIVE_MS: Final = 60_000

type Place = tuple[TopicId, int]


class ShareSession:
    """One session. Its next request must have `epoch`."""

    __slots__ = (
        "epoch",
        "fetched_ms",
        "group",
        "is_stopping",
        "may_reclaim",
        "member",
        "new_places",
        "partitions",
    )

    def __init__(self, group: GroupId, member: str, partitions: Iterable[Place]) -> None:
        self.group = group
        self.member = member
        self.epoch = 1
        self.may_reclaim = False  # True if the member reclaims its locks from a new leader.
        self.is_stopping = False  # True if the member wants no more records.
        self.fetched_ms = 0  # When its last fetch began.
        self.partitions: dict[Place, None] = dict.fromkeys(partitions)
        self.new_places = set(self.partitions)  # Not yet fetched in this session.

    def update(self, added: Iterable[Place], forgotten: Iterable[Place]) -> None:
        for place in added:
            if place not in self.partitions:
                self.partitions[place] = None
                self.new_places.add(place)
        for place in forgotten:
            self.partitions.pop(place, None)
            self.new_places.discard(place)

    def note_served(self, places: Sequence[Place]) -> None:
        """Move the partitions of a response to the end, so that the others come first next time.

        The first one had the most room in the response, so it becomes the last.
        """
        for place in reversed(places):
            if place in self.partitions:
                self.partitions[place] = self.partitions.pop(place)


class ShareSessions:
    """All sessions of a broker."""

    def __init__(self) -> None:
        self._sessions: dict[tuple[GroupId, str], ShareSession] = {}
        self._by_group: dict[GroupId, set[ShareSession]] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def get(self, group: GroupId, member: str) -> ShareSession | None:
        return self._sessions.get((group, member))

    def open(
        self, group: GroupId, member: str, partitions: Iterable[Place], *, sessions_max: int
    ) -> ShareSession:
        """Open a session in place of the member's last one. Raises ShareSessionLimitReached."""
        former = self._sessions.get((group, member))
        if former is not None:
            self.close(former)
        if len(self._sessions) >= sessions_max:
            raise ShareSessionLimitReached(
                f"this broker has {sessions_max} share sessions, "
                "the most it may have (group.share.max.share.sessions)"
            )
        session = self._sessions[group, member] = ShareSession(group, member, partitions)
        self._by_group.setdefault(group, set()).add(session)
        return session

    def advance(self, group: GroupId, member: str, epoch: int) -> ShareSession:
        """Return the session of a request, and advance its epoch.

        `epoch` must be the session's next epoch, or FINAL_EPOCH.

        Raises ShareSessionNotFound, InvalidShareSessionEpoch.
        """
        session = self._sessions.get((group, member))
        if session is None:
            raise ShareSessionNotFound(f"member {member} of {group} has no share session here")
        if epoch != FINAL_EPOCH:
            if epoch != session.epoch:
                raise InvalidShareSessionEpoch(
                    f"the share session of member {member} of {group} is at epoch "
                    f"{session.epoch}, not {epoch}"
                )
            session.epoch = 1 if epoch >= EPOCH_MAX else epoch + 1
        return session

    def close(self, session: ShareSession) -> bool:
        """Return True if the session was open."""
        if self._sessions.get((session.group, session.member)) is not session:
            return False
        del self._sessions[session.group, session.member]
        self._by_group[session.group].remove(session)
        if not self._by_group[session.group]:
            del self._by_group[session.group]
        return True

    def has_members(self, group: GroupId) -> bool:
        return group in self._by_group

    def may_reclaim(self, group: GroupId) -> bool:
        """True if a member of the group reclaims its locks from a new leader."""
        return any(session.may_reclaim for session in self._by_group.get(group, ()))

    def active_members(self, group: GroupId, place: Place, *, now_ms: int) -> frozenset[str]:
        """Return the members that have recently fetched from a partition, and have not left it."""
        return frozenset(
            session.member
            for session in self._by_group.get(group, ())
            if place in session.partitions
            and place not in session.new_places
            and now_ms < session.fetched_ms + ACTIVE_MS
        )
