"""A member of a share group.

A thread sends its heartbeats, so that a slow caller stays in the group (KIP-932).
"""

from __future__ import annotations

import base64
import threading
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from raftlog.base.backoff import Backoff
from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicId
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError, NotFound, Refused
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.connection.wire import as_client, check
from raftlog.clients.records.batch_fetcher.leaders import DOUBT_S, PASSING_CODES, SEARCH_PAUSE_S_MAX

JOINING: Final = 0  # Epochs of a member.
LEAVING: Final = -1
# The heartbeats pause if the caller has not come back for this long, as with max.poll.interval.ms.
IDLE_S_MAX: Final = 300.0
# The first heartbeat of a new group only prepares its partitions, which takes about one flush.
UNASSIGNED_PAUSE_MS_FIRST: Final = 10

type SharePlace = tuple[TopicId, int]


class GroupGone(NotFound):
    """A member's group was deleted, or its cluster was created again.

    The member must not just join again: without its settings, the group would skip records.
    """


def new_member_id() -> str:
    return base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")


class ShareMembership:
    """Joins the group at once. Call `close` at the end.

    The thread of the heartbeats calls `on_assignment` when the member has got an assignment.
    """

    def __init__(
        self,
        session: Session,
        group: str,
        topics: Sequence[str],
        client_id: str | None,
        *,
        on_assignment: Callable[[], None],
    ) -> None:
        self.ids = {
            "group_id": group,
            "member_id": new_member_id(),
        }
        self._session = session
        self._group = group
        self._client_id = client_id
        self._topics = topics
        self._on_assignment = on_assignment
        self._unassigned_pauses = Backoff(
            first_ms=UNASSIGNED_PAUSE_MS_FIRST, max_ms=int(SEARCH_PAUSE_S_MAX * 1000)
        )
        self.failure: ClientError | None = None  # The error of the last heartbeat.
        self._epoch = JOINING
        self._assigned: frozenset[SharePlace] = frozenset()
        self._error: Exception | None = None
        self._used_s = monotonic_s()
        self._closing = threading.Event()
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftlog-heartbeat", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Leave the group."""
        self._closing.set()
        self._woken.set()
        # The garbage collector may close a reader in any thread.
        if self._thread is not threading.current_thread():
            self._thread.join(self._session.timeout_s)

    def assignment(self) -> frozenset[SharePlace]:
        """Return the partitions of this member. Raises ClientError if the group refuses it."""
        if self._error is not None:
            raise self._error
        self.keep_alive()
        return self._assigned

    def keep_alive(self) -> None:
        """Continue the heartbeats for another IDLE_S_MAX."""
        self._used_s = monotonic_s()

    def beat_now(self) -> None:
        """Send the next heartbeat at once. Only a heartbeat makes the group prepare a new topic."""
        self._woken.set()

    def _pause(self, pause_s: float) -> bool:
        """Wait until the next heartbeat. Return False after `close`."""
        self._woken.wait(pause_s)
        self._woken.clear()
        return not self._closing.is_set()

    def _run(self) -> None:
        try:
            with as_client(self._client_id), Brokers(self._session) as brokers:
                self._stay(brokers)
                with suppress(ClientError):
                    if self._epoch != JOINING:
                        self._ask(brokers, {"member_epoch": LEAVING})
        except Exception as error:
            self._error = error

    def _stay(self, brokers: Brokers) -> None:
        """Send heartbeats until `close`. Raises ClientError."""
        pause_s = 0.0
        retry_s = RETRY_PAUSE_S
        # Since when heartbeats have failed with an error that may be permanent, such as a login.
        failing_since_s: float | None = None
        while self._pause(pause_s):
            if monotonic_s() - self._used_s > IDLE_S_MAX:
                continue
            try:
                pause_s = self._beat(brokers)
                retry_s = RETRY_PAUSE_S
                failing_since_s = None
                self.failure = None
            except ClientError as error:
                self.failure = error
                pause_s = retry_s
                retry_s = min(retry_s * 1.5, SEARCH_PAUSE_S_MAX)
                code = error.code if isinstance(error, Refused) else None
                if code in (Code.UNKNOWN_MEMBER_ID, Code.FENCED_MEMBER_EPOCH):
                    # The group has removed this member. The next heartbeat joins again.
                    self._epoch = JOINING
                    self._assigned = frozenset()
                elif code == Code.GROUP_ID_NOT_FOUND and self._epoch != JOINING:
                    raise GroupGone(code, f"group {self._group} no longer exists") from None
                elif is_retriable(error) or code in PASSING_CODES:
                    failing_since_s = None
                elif isinstance(error, Refused):
                    raise
                else:
                    failing_since_s = failing_since_s or monotonic_s()
                    if monotonic_s() - failing_since_s > DOUBT_S:
                        raise

    def _beat(self, brokers: Brokers) -> float:
        """Send a heartbeat, and return the time until the next one. Raises ClientError."""
        answer = self._ask(
            brokers, {"member_epoch": self._epoch, "subscribed_topic_names": self._topics}
        )
        self._epoch = answer.member_epoch
        if answer.assignment is not None:
            self._assigned = frozenset(
                (topic.topic_id, number)
                for topic in answer.assignment.topic_partitions
                for number in topic.partitions
            )
            self._on_assignment()
        interval_s: float = max(answer.heartbeat_interval / 1000, RETRY_PAUSE_S)
        if self._assigned:
            self._unassigned_pauses.reset()
            return interval_s
        return min(interval_s, self._unassigned_pauses.next_pause_ms() / 1000)

    def _ask(self, brokers: Brokers, fields: dict[str, Any]) -> Any:
        answer = brokers.ask_coordinator(
            self._group, ApiKey.SHARE_GROUP_HEARTBEAT, self.ids | fields
        )
        check(answer.error_code, answer.error_message, about=f"group {self._group}")
        return answer
