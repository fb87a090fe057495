"""Asks every broker for an answer of the active controller. evidence.py judges the result."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, NamedTuple, Self

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.health_report import CONFIG_NAME, HealthReport
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import (
    ClientError,
    LoginRefused,
    NoAnswer,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.connection.wire import CLIENT_SOFTWARE, WireClient

from .evidence import CUT_OFF, NO_QUORUM, SILENT, Absence, Evidence
from .faults import NodeFault, faults_in
from .queries.cluster import registered_brokers
from .queries.configs import broker_report
from .queries.quorum import clock_ahead_ms, describe_quorum

ELECTION_MS_MAX: Final = 5000  # After this time, a search for a controller is an outage.
# A failure counts as watched if the last sign of life is at most this much older.
WATCHED_MS: Final = 12_000
REGISTRATION_MS_MAX: Final = 3000  # From a restarted node's first answer to its record in the log.
ALIVE_TIMES_KEPT: Final = 128  # For each node.
ABSENCES_KEPT: Final = 200
HEARD_MS: Final = 1000  # The active controller hears each running node at least twice in this time.
DENIED_PAUSE_S: Final = 60.0  # Each denied request for a health report is logged by the broker.


class _Answer(NamedTuple):
    reaches_controller: bool
    quorum: Any = None


class _GuidedBrokers(Brokers):
    """Sends general requests to `source`, and does not wait for the `silent` nodes."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.retry_s = 0.0  # The next poll is the retry.
        self.asked: Mapping[int, Address] = {}
        self.source: int | None = None
        self.silent: frozenset[int] = frozenset()

    def own_client(self, node_id: int) -> WireClient:
        """Return the connection to a node, also to a silent one."""
        return super()._kept_client(node_id)

    def _kept_client(self, node_id: int | None) -> WireClient:
        if node_id in self.silent:
            raise Unreachable(f"node {node_id} does not answer")
        return super()._kept_client(self.source if node_id is None else node_id)

    def _address(self, node_id: int) -> Address:
        return self.asked.get(node_id) or super()._address(node_id)

    def _leave_stale_broker(self) -> None:
        """Do nothing: the poller has compared the brokers, and chosen one."""


class ClusterPoller:
    """Looks at a cluster again and again, and remembers who was absent when. For one thread.

    After a poll, `brokers` asks a node that reaches the active controller, if there is one.
    """

    def __init__(
        self,
        session: Session,
        addresses: Mapping[int, Address] | None = None,
        *,
        patience_s: float | None = None,
        asks_health: bool = False,
    ) -> None:
        """Without `addresses`, it asks all brokers. Each has `patience_s` to answer.

        Only with `asks_health` does the evidence have the faults of the nodes.
        """
        self.asks_health = asks_health
        self.reports: dict[int, HealthReport] = {}  # Those of the last poll.
        self._denied_until_s = 0.0
        self._failed_ms: dict[int, int] = {}  # Since when each silent node is asked in vain.
        self._brokers = _GuidedBrokers(session)
        self._brokers.asked = addresses or {}
        self._finds_brokers = addresses is None
        self._patience_s = patience_s or session.patience_s
        self.controllers: dict[int, int] = {}  # The leader of each term that was seen.
        self.errors: dict[int, str] = {}  # Why each silent node has not answered the last poll.
        self.refusal: LoginRefused | None = None  # If the last poll failed because of the login.
        self._ended: deque[Absence] = deque(maxlen=ABSENCES_KEPT)
        self._open: dict[int | None, Absence] = {}
        # When each node was known to work with the quorum. None stands for the quorum itself.
        self._alive_times_ms: dict[int | None, deque[int]] = defaultdict(
            lambda: deque(maxlen=ALIVE_TIMES_KEPT)
        )
        self._lost: Absence | None = None  # Since when no controller has answered.
        self._lost_ms = 0  # When that was noticed.
        self._quorum: Any = None  # The last DescribeQuorum response.
        self._unfenced: frozenset[int] = frozenset()
        self._ahead_ms = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._brokers.close()

    @property
    def brokers(self) -> Brokers:
        return self._brokers

    @property
    def source(self) -> int | None:
        """The node that `brokers` asks."""
        return self._brokers.source

    @property
    def absences(self) -> list[Absence]:
        """The absences that have ended, and those that last."""
        return [*self._ended, *self._open.values()]

    def forget_absences(self) -> None:
        """Forget the absences that have ended, such as those of a start."""
        self._ended.clear()

    def short_deadline(self) -> AbstractContextManager[None]:
        """Limit the requests of a block to the time that a node has for an answer."""
        return until(monotonic_s() + limited(self._patience_s))

    def poll(self) -> Evidence:
        """Ask all nodes at once. Raises ClientError if the brokers of the cluster are unknown."""
        brokers = self._brokers
        if not brokers.asked:
            self._list_brokers()
        asked_ms = self._now_ms()
        self.errors = {}
        self.refusal = None
        self.reports = {}
        brokers.silent = frozenset()
        outcomes = in_parallel(self._ask, brokers.asked)
        answers = {node: answer for node, answer in outcomes.items() if answer is not None}
        brokers.silent = frozenset(outcomes.keys() - answers.keys())
        brokers.source = max(sorted(answers), key=lambda node: _rank(answers[node]), default=None)
        if answers:
            self.refusal = None  # Another node accepts the login.
            with suppress(ClientError), self.short_deadline():
                self._list_brokers()
        if brokers.asked.keys() != outcomes.keys():
            return self.poll()  # A broker has joined or left.
        return self._judge(answers, asked_ms=asked_ms)

    def poll_until_settled(self) -> Evidence:
        """Like `poll`, but wait for the end of an election. For callers that look only once."""
        while (evidence := self.poll()).is_electing:
            time.sleep(RETRY_PAUSE_S)
        return evidence

    def is_unchanged(self) -> bool:
        """Ask with one request whether the quorum works, and has committed nothing since."""
        before = self._quorum
        with suppress(ClientError), self.short_deadline():
            quorum = describe_quorum(self._brokers.client())
            if before is not None and quorum.high_watermark == before.high_watermark:
                self._alive_times_ms[None].append(self._now_ms())
                self._note_contacts(quorum)
                return True
        return False

    def note_alive(self, node_id: int, *, time_ms: int) -> None:
        """Note that a node has worked until this time, by this machine's clock."""
        self._alive_times_ms[node_id].append(time_ms + self._ahead_ms)

    def failure_time_ms(self, node_id: int, *, before_ms: int) -> int | None:
        """Return when a node last worked before the log noted its failure, if that was watched."""
        for absence in reversed(self.absences):
            end_ms = (absence.until_ms or before_ms) + REGISTRATION_MS_MAX
            is_cause = absence.node == node_id and absence.since_ms <= before_ms <= end_ms
            if is_cause and absence.is_start_known:
                return absence.since_ms
        signs = (
            each for each in self._alive_times_ms[node_id] if 0 <= before_ms - each <= WATCHED_MS
        )
        return max(signs, default=None)

    def _now_ms(self) -> int:
        return wall_ms() + self._ahead_ms

    def _list_brokers(self) -> None:
        registered = registered_brokers(self._brokers)
        self._unfenced = frozenset(
            each.broker_id for each in registered if not getattr(each, "is_fenced", False)
        )
        if self._finds_brokers and registered:
            self._brokers.asked = {each.broker_id: (each.host, each.port) for each in registered}

    def _ask(self, node_id: int) -> _Answer | None:
        """Return None if the node does not answer."""
        try:
            with self.short_deadline():
                client = self._brokers.own_client(node_id)
                client.request(ApiKey.API_VERSIONS, CLIENT_SOFTWARE)
        except ClientError as error:
            self.errors[node_id] = str(error)
            if isinstance(error, LoginRefused):
                self.refusal = error
            if isinstance(error, NoAnswer):  # Other clients of the session need not wait for it.
                self._brokers.session.known.note_failure(
                    self._brokers.asked[node_id], is_silent=True
                )
            return None
        self._ask_health(node_id)
        if not client.supports(ApiKey.DESCRIBE_QUORUM):
            return _Answer(reaches_controller=True)  # A cluster with ZooKeeper has no voters.
        asked_ms = wall_ms()
        try:
            with self.short_deadline():
                quorum = describe_quorum(client)
        except Refused as error:
            # Brokers forward this request unchecked. So a denial comes from the active controller.
            has_none = is_retriable(error) or error.code == Code.REQUEST_TIMED_OUT
            return _Answer(reaches_controller=not has_none)
        except ClientError:
            return _Answer(reaches_controller=False)
        if quorum.leader_id < 0:
            return _Answer(reaches_controller=False)
        self._ahead_ms = clock_ahead_ms(quorum, asked_ms=asked_ms, answered_ms=wall_ms()) or 0
        return _Answer(reaches_controller=True, quorum=quorum)

    def _ask_health(self, node_id: int) -> None:
        if not self.asks_health or monotonic_s() < self._denied_until_s:
            return
        try:
            with self.short_deadline():
                report = broker_report(
                    self._brokers, node_id, CONFIG_NAME, HealthReport.parse, about="its health"
                )
        except Refused:
            self._denied_until_s = monotonic_s() + DENIED_PAUSE_S
        except ClientError:
            pass  # The other brokers know the controller's verdict.
        else:
            self.reports[node_id] = report or HealthReport()

    def _faults(self) -> list[NodeFault]:
        """A fenced broker that does not answer may have stopped since its fault was found."""
        running = self._unfenced | self.reports.keys()
        return [fault for fault in faults_in(self.reports) if fault.node in running]

    def _blocked(self, *, asked_ms: int, has_quorum: bool) -> frozenset[int]:
        """Return the silent nodes that the active controller has heard while they were asked."""
        self._failed_ms = {
            node_id: self._failed_ms.get(node_id, asked_ms) for node_id in self._brokers.silent
        }
        now_ms = self._now_ms()
        # If other brokers can't reach a node either, more than the way from here is blocked.
        reached = self._unfenced.difference(
            *(report.unreachable_leaders for report in self.reports.values())
        )
        suspects = [
            node_id
            for node_id, failed_ms in self._failed_ms.items()
            if node_id in reached and now_ms - failed_ms > HEARD_MS
        ]
        if not (suspects and has_quorum):
            return frozenset()
        contacts_ms = {}
        # The answers of the poll are from before the wait for the silent nodes.
        with suppress(ClientError), self.short_deadline():
            contacts_ms = _contacts_ms(describe_quorum(self._brokers.client()))
        return frozenset(node for node in suspects if now_ms - contacts_ms.get(node, 0) < HEARD_MS)

    def _judge(self, answers: Mapping[int, _Answer], *, asked_ms: int) -> Evidence:
        source = self._brokers.source
        best = _Answer(reaches_controller=False) if source is None else answers[source]
        if best.quorum is not None:
            self._quorum = best.quorum
            self.controllers[best.quorum.leader_epoch] = best.quorum.leader_id
            self._note_contacts(best.quorum)

        conditions = dict.fromkeys(self._brokers.silent, SILENT)
        for node_id, answer in answers.items():
            if answer.reaches_controller:
                self._alive_times_ms[node_id].append(asked_ms)
            elif best.reaches_controller and node_id not in self._unfenced:
                # Only a fenced broker is cut off. Another one probably asked during an election.
                conditions[node_id] = CUT_OFF
        absences = {
            node_id: self._absence(condition, node_id, asked_ms=asked_ms, quorum=best.quorum)
            for node_id, condition in sorted(conditions.items())
        }
        outage = self._outage(has_quorum=best.reaches_controller, asked_ms=asked_ms)
        self._keep([*absences.values(), *([] if outage is None else [outage])])
        return Evidence(
            time_ms=self._now_ms(),
            answering=frozenset(answers),
            unfenced=self._unfenced,
            has_quorum=best.reaches_controller,
            quorum=best.quorum,
            absences=absences,
            outage=outage,
            blocked=self._blocked(asked_ms=asked_ms, has_quorum=best.quorum is not None),
            faults=self._faults(),
        )

    def _note_contacts(self, quorum: Any) -> None:
        for node_id, time_ms in _contacts_ms(quorum).items():
            if time_ms not in self._alive_times_ms[node_id]:
                self._alive_times_ms[node_id].append(time_ms)

    def _absence(
        self, condition: str, node_id: int | None, *, asked_ms: int, quorum: Any = None
    ) -> Absence:
        """Return the absence that continues, or a new one that begins at the last sign of life."""
        known = self._open.get(node_id)
        if known is not None and known.condition == condition:
            return known
        if known is not None:
            return Absence(condition, node_id, asked_ms, is_start_known=True)
        sign_ms = max(self._alive_times_ms[node_id], default=0)
        is_reported = quorum is not None and node_id in _contacts_ms(quorum)
        if is_reported or asked_ms - sign_ms <= WATCHED_MS:
            return Absence(condition, node_id, min(sign_ms, asked_ms), is_start_known=True)
        return Absence(condition, node_id, asked_ms, is_start_known=False)

    def _outage(self, *, has_quorum: bool, asked_ms: int) -> Absence | None:
        """Return None if there is a quorum, or if its voters may still be holding an election."""
        if has_quorum:
            self._alive_times_ms[None].append(asked_ms)
            self._lost = None
            return None
        if self._lost is None:
            self._lost = self._absence(NO_QUORUM, None, asked_ms=asked_ms)
            self._lost_ms = asked_ms
        # Without the list of voters, assume that the brokers are the controllers.
        voters = set(self._brokers.asked)
        if self._quorum is not None:
            voters = {voter.replica_id for voter in self._quorum.current_voters}
        may_elect = 2 * len(voters - self._brokers.silent) > len(voters)
        is_recent = self._now_ms() - self._lost_ms < ELECTION_MS_MAX
        return None if may_elect and is_recent and None not in self._open else self._lost

    def _keep(self, absences: list[Absence]) -> None:
        over = (each for each in self._open.values() if each not in absences)
        self._ended.extend(each._replace(until_ms=self._now_ms()) for each in over)
        self._open = {each.node: each for each in absences}


def _rank(answer: _Answer) -> tuple[bool, int]:
    return answer.reaches_controller, -1 if answer.quorum is None else answer.quorum.leader_epoch


def _contacts_ms(quorum: Any) -> dict[int, int]:
    """Return when the active controller has last heard of each node."""
    return {
        replica.replica_id: replica.last_fetch_timestamp
        for replica in (*quorum.current_voters, *quorum.observers)
        if getattr(replica, "last_fetch_timestamp", -1) > 0
    }
