"""The interface of the metadata quorum for the rest of the node.

`Quorum` proposes records, reports the leader, reads the log and changes the voters. It connects one
`Voter` to the event loop and the network: each event is passed to the voter, and then a turn is
scheduled. voter.py describes the order of the steps in a turn.

A start has these steps:

1. Repair the files, and convert them if Apache Kafka wrote them.
2. Load the directory's identity, the latest snapshot and the log.
3. After a quorum recovery, check that no other quorum is working.
4. Suspend voting if the log was lost, or may have been lost.
5. Connect to the other voters. This is last, so no vote request arrives before step 4.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from raftlog.base.background import repeat
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import (
    ApiError,
    NotController,
    OffsetOutOfRange,
    RaftlogError,
    RequestTimedOut,
    StorageError,
)
from raftlog.base.ids import (
    METADATA_TOPIC,
    METADATA_TOPIC_ID,
    NO_NODE,
    NO_UUID,
    ControllerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
)
from raftlog.base.slices import in_slices
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.quorum.disk.adoption import adopt_log, is_interrupted
from raftlog.node.quorum.disk.journal import SEGMENT_BYTES
from raftlog.node.quorum.engine.raft_state import Timing
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.membership.controllers import find_leader
from raftlog.node.quorum.membership.missing import Missing, MissingReports
from raftlog.node.quorum.membership.voter_changes import NotReady, VoterChanges
from raftlog.node.quorum.membership.voter_checks import AddressChecks
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import MalformedMessage, Sizes
from raftlog.node.quorum.peers.handshake import RAFT_API_KEY, Replaced
from raftlog.node.quorum.peers.transport import Links
from raftlog.node.quorum.repair import kept_files, recovered
from raftlog.node.quorum.repair.bootstrap_file import heal_bootstrap
from raftlog.node.quorum.repair.healing import Healing
from raftlog.node.quorum.repair.recovered import RecoveredNode
from raftlog.node.quorum.repair.stored_log import read_stored_log
from raftlog.node.quorum.scrubbing import Scrub
from raftlog.node.quorum.states import (
    CommittedBatch,
    Leadership,
    MetadataLogStatus,
    SnapshotId,
    StateMachine,
    VoterProgress,
)
from raftlog.node.quorum.voter import Voter
from raftlog.node.quorum.voter_set import (
    Address,
    Member,
    VoterSet,
    member_of_settings,
    voters_of_settings,
)
from raftlog.node.storage.disk.free_space import margin_left
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import (
    PARTITION_METADATA,
    format_partition_metadata,
)
from raftlog.node.storage.side_files.file_damage import DamagedFile

__all__ = [
    "RAFT_API_KEY",
    "CommittedBatch",
    "Leadership",
    "Quorum",
    "SnapshotId",
    "StateMachine",
    "VoterProgress",
]

# If the connection to the leader closes, its process is probably dead. A follower then starts an
# election early, after a random fraction of the election timeout between these two limits. A voter
# does the same if it has connected to all others and there is no leader.
HASTENED_PART_MIN: Final = 0.05
HASTENED_PART_MAX: Final = 0.25
NOT_READY_PAUSE_MS: Final = 50  # Between two attempts to add a voter that has not caught up.
FIND_PAUSE_MS: Final = 500  # Between two attempts to find the voters.
TIMER_SLACK_S: Final = 0.001  # The engine acts only after its deadline, not exactly at it.
# A scrub checks at this interval whether a damaged snapshot has been replaced.
SNAPSHOT_POLL_MS: Final = 50
SNAPSHOT_POLLS_MAX: Final = 200
COMMIT_WAITERS_MAX: Final = 10_000
REPORT_MS: Final = 2_000  # The interval of `_look_after_voters`.

_log = logging.getLogger(__name__)


def _answer_to(future: asyncio.Future[Offset]) -> Callable[[Offset | ApiError], None]:
    def answer(result: Offset | ApiError) -> None:
        if future.done():
            return
        if isinstance(result, ApiError):
            future.set_exception(result)
        else:
            future.set_result(result)

    return answer


class Quorum:
    """One voter of the metadata log.

    Entries are on disk before other voters, the state machine or the proposer see them. After an
    error of the disk or the state machine the voter sends nothing more and calls `on_fatal`.
    """

    def __init__(
        self,
        *,
        settings: Settings,
        environment: Environment,
        cluster_id: str,
        state_machine: StateMachine,
        on_fatal: Callable[[BaseException], None] | None = None,
        directory_id: uuid.UUID = NO_UUID,
    ) -> None:
        """Create the voter, without reading any file. `start` loads the log.

        `directory_id` comes from the node's meta.properties. Kafka's tools identify a voter by it.
        """
        self._settings = settings
        self._environment = environment
        self._on_fatal = on_fatal
        self._state_machine = state_machine
        directory = f"{settings.metadata_directory}/{METADATA_TOPIC}-0"
        voters = voters_of_settings(settings.voters, settings.controller_listener_names[0])
        # The voters and contacts for which the connections were last updated.
        self._followed: tuple[VoterSet, Mapping[NodeId, Member]] = (voters, {})
        self._voters_changed: list[Callable[[VoterSet], None]] = []
        self._changing = ""  # Describes the voter change in progress. Empty if there is none.
        self._loop: asyncio.AbstractEventLoop

        self._identity = identity.VoterIdentity(environment.files, directory)
        self._links = Links(
            network=environment.network,
            rng=environment.random,
            cluster_id=cluster_id,
            node_id=settings.node_id,
            identity=self._identity,
            owner=self,
            login=PeerLogin(settings, settings.controller_listener_names[0]),
            listed=voters,
        )
        self.addresses = AddressChecks(self._links.ask, node_id=settings.node_id)

        snapshot_bytes = settings.metadata_log_max_record_bytes_between_snapshots
        self._directory = directory
        self._cluster_id = cluster_id
        self._voter = Voter(
            own=member_of_settings(settings, directory_id),
            voters=voters,
            files=environment.files,
            directory=directory,
            state_machine=state_machine,
            send=self._links.send,
            now_s=lambda: self._loop.time(),
            wall_ms=environment.clock.wall_ms,
            rng=environment.random,
            timing=Timing.of(settings.controller_quorum_election_timeout_ms),
            sizes=Sizes(
                snapshot_bytes=snapshot_bytes, segment_bytes=min(SEGMENT_BYTES, snapshot_bytes // 2)
            ),
            on_returned=self._identity.returned,
            on_joining=self._identity.joins,
            margin_left=partial(margin_left, environment.files, settings),
        )

        self._timer: asyncio.TimerHandle | None = None
        self._reporting: asyncio.Task[None] | None = None
        self._finding: asyncio.Task[None] | None = None
        self._reported = ""  # The last error of `_find_voters`. A repeated one is not logged.
        self._reports = MissingReports(environment.files, directory)
        self._recovered = RecoveredNode(environment.files, directory, self._voter.members)
        self._healing = Healing(
            environment.files,
            directory,
            node_id=settings.node_id,
            listed=voters,
            rng=environment.random,
            wall_ms=environment.clock.wall_ms,
        )
        self._unreported: list[DamagedFile] = []  # Found by the start. The next scrub returns it.
        self._scrubbing = asyncio.Lock()

        self._turn_handle: asyncio.Handle | None = None
        self._is_loaded = False
        self._is_accepted = False  # The operator has accepted that this node's log is lost.
        self._is_open = False
        self._is_stopped = False
        self._peer_closed: list[Callable[[NodeId], None]] = []
        self._commit_waiters: dict[asyncio.Future[None], Offset] = {}

    async def start(self) -> None:
        """Load the log and the snapshot, and connect to the other voters.

        A single voter leads when this returns.

        Raises StorageError if the directory is damaged beyond repair, RecoveryRefused if this node
        was recovered although another quorum exists.
        """
        self._loop = asyncio.get_running_loop()
        self._environment.files.make_directory(self._directory)
        await self._heal()
        self._write_partition_metadata()

        self._identity.open(self._environment.random)
        self._is_accepted = inventory.is_accepted(
            self._environment.files, self._settings.metadata_directory
        )
        await in_slices(self._voter.open())
        self._is_loaded = True

        is_just_recovered = await self._recovered.open(
            self._settings, self._links.ask, end_offset=self._voter.journal.end_offset
        )
        if is_just_recovered:
            self._identity.recovered()
        # An empty log is either new or lost, and only the other voters know which. So this voter
        # does not vote before it has met all of them.
        may_have_lost_log = self._voter.journal.end_offset == 0 and not self._has_met_all
        if self._identity.has_lost_log or may_have_lost_log:
            self._voter.engine.recovery.begin()

        self._is_open = True
        self._links.start()
        if not self.voters.members:
            self._finding = self._loop.create_task(self._find_voters(), name="find voters")
        report = repeat(
            self._look_after_voters, interval_ms=REPORT_MS, what="looking for missing controllers"
        )
        self._reporting = self._loop.create_task(report, name="report missing voters")
        self._turn()

    async def _heal(self) -> None:
        """Repair the files, and convert them if Apache Kafka wrote them."""
        files = self._environment.files
        # An interrupted conversion must end first: its old log may be partly deleted.
        if is_interrupted(files, self._directory):
            await in_slices(adopt_log(files, self._directory))
        await in_slices(self._healing.run(data_directory=self._settings.data_directory))
        self._unreported += self._healing.found
        if self._healing.is_kafkas:
            await in_slices(adopt_log(files, self._directory))

    def heal_bootstrap(self) -> None:
        """Repair `bootstrap.checkpoint`.

        Raises StorageError if that is impossible, and the log does not have its records.
        """
        files = self._environment.files

        def is_needed() -> bool:
            if self._is_loaded:
                return self.high_watermark <= 1  # The first entry only names the leader.
            return not read_stored_log(files, self._directory).image.features

        self._unreported += heal_bootstrap(
            files, self._settings.metadata_directory, is_needed=is_needed
        )

    async def scrub(self) -> list[DamagedFile]:
        """Read all files of the metadata log again, and repair them.

        The node continues to vote and to lead.

        Return the damaged files. They include those that the start or a snapshot transfer has found
        since the last call.
        """
        async with self._scrubbing:
            if not self._is_open:
                return []
            files = self._environment.files
            now_ms = self._environment.clock.wall_ms()
            side_files = {
                identity.FILE: lambda: self._identity.content,
                recovered.FILE: lambda: self._recovered.content,
            }
            found = []
            try:
                found += await Scrub(
                    files, self._directory, self._voter, side_files=side_files, now_ms=now_ms
                ).run()
                found += await self._replace_damaged_snapshots()
                # The voter may have stopped during the awaits above.
                if self._is_open:
                    self.heal_bootstrap()
                # The kept files may be the only copy while the log is still being replicated.
                if self._is_open and not self._identity.has_lost_log:
                    trusted_ms = self._environment.clock.trusted_wall_ms()
                    kept_files.remove_expired(files, self._directory, now_ms=trusted_ms)
            except StorageError as error:
                found.append(DamagedFile(self._directory, str(error)))

            earlier = self._unreported
            self._unreported = []
            has_log = not self._identity.has_lost_log
            return [
                *(damage._replace(is_repaired=damage.is_repaired or has_log) for damage in earlier),
                *found,
            ]

    async def _replace_damaged_snapshots(self) -> list[DamagedFile]:
        """Wait a limited time for a new snapshot, and return the damaged ones."""
        store = self._voter.snapshots
        for _ in range(SNAPSHOT_POLLS_MAX):
            if not self._is_open or not store.is_latest_damaged:
                break
            self._turn_soon()
            await asyncio.sleep(SNAPSHOT_POLL_MS / 1000)
        damages = store.unreported
        store.unreported = []
        return [damage._replace(is_repaired=not store.is_latest_damaged) for damage in damages]

    def _write_partition_metadata(self) -> None:
        """Write the file with the topic id that Kafka has in every partition directory."""
        files = self._environment.files
        path = f"{self._directory}/{PARTITION_METADATA}"
        if not files.exists(path):
            files.replace(path, format_partition_metadata(METADATA_TOPIC_ID))

    def abandon(self) -> None:
        """Stop voting and leading at once, as in a crash. `close` must still follow."""
        if self._is_open:
            self._stop()

    async def close(self) -> None:
        """Disconnect and close the files. Open proposals fail with NotController."""
        self._reports.close()
        if self._is_open:
            self._stop()
        elif self._is_loaded and not self._is_stopped:
            self._voter.close()
        for task in (self._reporting, self._finding):
            if task is not None:
                task.cancel()
        await self._links.close()

    async def _sync_mark(self) -> None:
        """Flush the sync mark. The voter stops if that fails, as after any sync of the log."""
        try:
            await self._voter.journal.mark.sync_later()
        except StorageError as error:
            # A retry would prove nothing: the operating system may have dropped the unwritten page.
            if self._is_open:
                self._fail(error)

    async def _look_after_voters(self) -> None:
        """Do the periodic work: sync the mark, refresh the voters and report missing ones."""
        await self._sync_mark()
        if not self._is_open or self._voter.is_waiting_for_disk:
            return
        await self._refresh_voters()
        if self.leadership.leader_id == NO_NODE:
            listener = self._settings.controller_listener_names[0]
            await self._links.search(
                Address(listener, *place) for place in self._settings.controller_bootstrap_addresses
            )
        await self._report_missing_voters()

    async def _report_missing_voters(self) -> None:
        """Report the voters that are not connected, or that have lost their logs."""
        silent: dict[NodeId, str] = {}
        if self.leadership.leader_id == NO_NODE or self._identity.has_lost_log:
            silent = await self._links.missing()

        node_id = self._settings.node_id
        voters = self.voters.ids
        # In a new cluster all voters wait for each other, although none has lost its log.
        is_new = self._voter.journal.end_offset == 0 and not self._identity.has_lost_log
        empty = set() if is_new else set(self._voter.members.returning)
        if self._identity.has_lost_log:
            empty.add(node_id)

        now_ms = self._environment.clock.machine_ms()  # A tool on this machine reads the report.
        missing = Missing(
            node_id=node_id,
            seen_ms=now_ms,
            voters=tuple(sorted(voters)),
            silent=silent,
            empty=tuple(sorted(empty & voters)),
        )
        self._reports.report(missing, is_led=self.leadership.leader_id != NO_NODE, is_new=is_new)

    @property
    def leadership(self) -> Leadership:
        """The current leader, as the state machine knows it.

        There is none after this voter has stopped.
        """
        known = self._voter.applier.leadership
        return Leadership(NO_NODE, known.epoch, False) if self._is_stopped else known

    @property
    def log_status(self) -> MetadataLogStatus | None:
        """The end and the state of this node's log. None while the log is being loaded."""
        if not self._is_loaded:
            return None
        journal = self._voter.journal
        may_lack_log = self._identity.has_lost_log or (
            journal.end_offset == 0 and (self._is_accepted or self._has_met_all)
        )
        return MetadataLogStatus(
            self._settings.node_id,
            self.leadership.leader_id,
            journal.last_term,
            journal.end_offset,
            may_lack_log,
        )

    @property
    def high_watermark(self) -> Offset:
        """The offset after the last entry that is committed and applied on this node."""
        return self._voter.applier.high_watermark

    @property
    def log_start_offset(self) -> Offset:
        return self._voter.journal.start_offset

    def propose(
        self, records: Sequence[bytes], *, epoch: ControllerEpoch
    ) -> asyncio.Future[Offset]:
        """Append records as one batch.

        When it is applied on this node, the future gets its end offset.

        The future fails with RecordListTooLarge, or with NotController if this node does not lead
        in `epoch` or loses leadership. After a loss of leadership the records may still be
        committed. A leader without a majority steps down, so the future always completes.
        """
        future: asyncio.Future[Offset] = asyncio.get_running_loop().create_future()

        answer = _answer_to(future)
        if not self._is_open:
            answer(NotController("this node is stopping"))
            return future
        try:
            self._voter.propose(records, epoch=epoch, answer=answer)
        except ApiError as error:
            answer(error)
        else:
            self._turn_soon()
        return future

    def resign(self, epoch: ControllerEpoch) -> None:
        """Give up leadership if this node leads in `epoch`.

        The next leader is elected within the election timeout.
        """

        def resign() -> None:
            self._voter.resign(epoch)
            self._turn_soon()

        self._use_voter(resign)

    def read(self, offset: Offset, *, size_bytes_max: int) -> bytes:
        """Return committed batches, beginning with the one that contains `offset`.

        The first batch is returned even if it is larger than `size_bytes_max`.
        Raises OffsetOutOfRange below the log start or above the high watermark.
        """
        if not self.log_start_offset <= offset <= self.high_watermark:
            raise OffsetOutOfRange(
                f"offset {offset} is not between {self.log_start_offset} and {self.high_watermark}"
            )
        return self._voter.journal.read(
            offset, end_offset=self.high_watermark, size_bytes_max=size_bytes_max
        )

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """Return the largest epoch up to `epoch` and its end offset, (-1, -1) if there is none."""
        return self._voter.journal.end_offset_for_epoch(epoch)

    def latest_snapshot(self) -> SnapshotId | None:
        latest = self._voter.snapshots.latest
        return None if latest is None else latest.id

    def replayable_snapshots(self) -> list[SnapshotId]:
        """Return the snapshots at whose end the committed log continues."""
        return [
            snapshot
            for snapshot in self._voter.snapshots.intact()
            if self.log_start_offset <= snapshot.end_offset <= self.high_watermark
        ]

    def read_snapshot(
        self, snapshot_id: SnapshotId, *, position: int, size_bytes_max: int
    ) -> tuple[bytes, int]:
        """Return a part of a snapshot, and the size of the whole.

        Raises SnapshotNotFound, PositionOutOfRange.
        """
        try:
            return self._voter.snapshots.read(
                snapshot_id, position=position, size_bytes_max=size_bytes_max
            )
        finally:
            # The read may have found damage. The next turn begins to replace the snapshot.
            if self._voter.snapshots.is_latest_damaged:
                self._turn_soon()

    def describe(self) -> Sequence[VoterProgress]:
        """Return the progress of all voters. Only the leader knows that of the others."""
        return self._voter.describe(self._voter.journal.voters.in_force.ids)

    @property
    def connected(self) -> frozenset[NodeId]:
        """The other controllers to which this one has a connection."""
        return frozenset(self._voter.raft.connected)

    def describe_others(self) -> Sequence[VoterProgress]:
        """Return the progress of the connected controllers that are not voters."""
        return self._voter.describe(
            self._voter.raft.connected - self._voter.journal.voters.in_force.ids
        )

    # --- voters -----------------------------------------------------------------------------------

    @property
    def voters(self) -> VoterSet:
        """The voters that this node knows."""
        return self._voter.members.voters

    @property
    def contacts(self) -> Mapping[NodeId, Member]:
        return self._voter.members.contacts

    @property
    def awaited(self) -> tuple[Member, ...]:
        """The voters from before a recovery that have not been added back yet.

        Only the recovered node knows them.
        """
        return self._voter.members.awaited

    def member(self, node_id: NodeId) -> Member | None:
        """Return a connected controller as it has described itself, or None."""
        return self._voter.members.known.get(node_id)

    def on_voters(self, callback: Callable[[VoterSet], None]) -> None:
        """Call `callback` each time the voters have changed."""
        self._voters_changed.append(callback)

    async def change_voters(
        self,
        decide: Callable[[VoterChanges], VoterSet],
        *,
        what: str,
        timeout_ms: int,
        is_awaited: bool = True,
    ) -> None:
        """Propose the voters that `decide` returns, and wait until they are committed.

        `decide` is called again while it raises NotReady. `what` describes the change in logs and
        errors. If `is_awaited` is False, the call returns as soon as the change is proposed.

        Raises NotController, RequestTimedOut, and any error of `decide`.
        """
        if self._changing:
            raise RequestTimedOut(f"another change of the voters is under way: {self._changing}")
        self._changing = what
        try:
            async with asyncio.timeout(timeout_ms / 1000) as limit:
                committed = await self._propose_voters(decide, limit)
                if is_awaited:
                    await asyncio.shield(committed)
        except TimeoutError:
            raise RequestTimedOut(
                f"{what} was not committed within {timeout_ms} ms. It may still be"
            ) from None
        finally:
            self._changing = ""
        _log.info("%s: the voters are %s", what, self.voters)

    async def convert(self, *, validate_only: bool, timeout_ms: int) -> None:
        """Write the voters of the settings to the log (`kraft.version` 1).

        Raises InvalidUpdateVersion if a controller can't read them.
        """
        if validate_only:
            self._voter.changes.converted()
        else:
            await self.change_voters(
                VoterChanges.converted, what="writing the voters to the log", timeout_ms=timeout_ms
            )

    def write_voters(self) -> None:
        """Write the voters of the settings to a new log.

        They stay in the settings if one of the controllers is not connected.
        """

        def write() -> None:
            try:
                self._voter.change_voters(VoterChanges.converted, answer=lambda result: None)
            except ApiError as error:
                _log.info("kraft.version is 0 in this cluster: %s", error)
            self._turn_soon()

        self._use_voter(write)

    async def _propose_voters(
        self, decide: Callable[[VoterChanges], VoterSet], limit: asyncio.Timeout
    ) -> asyncio.Future[Offset]:
        """Return a future that is done when the voters are committed."""
        while True:
            future: asyncio.Future[Offset] = self._loop.create_future()
            # Retrieve the exception, so that asyncio does not log it if nobody awaits the future.
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            if not self._is_open:
                raise NotController("this node is stopping")
            try:
                self._voter.change_voters(decide, answer=_answer_to(future))
            except NotReady:
                ends_s = limit.when()
                if ends_s is None or self._loop.time() + NOT_READY_PAUSE_MS / 1000 >= ends_s:
                    raise
                await asyncio.sleep(NOT_READY_PAUSE_MS / 1000)
                continue
            self._turn_soon()
            return future

    async def _refresh_voters(self) -> None:
        """On the leader, propose at most one automatic change of the voters.

        It either updates the address or directory id of a voter, or adds back a voter from before a
        recovery.
        """
        self._recovered.follow(self._voter.journal)
        if not self.leadership.active:
            return
        known = dict(self._voter.members.known)
        unreachable = await self.addresses.unreachable(
            known, self._voter.journal.voters.in_force, awaited=self._voter.members.awaited
        )
        # The answers are outdated if the connected nodes have changed during the await.
        if not self._is_open or self._changing or known != self._voter.members.known:
            return
        voters = self._voter.changes.refreshed(unreachable=unreachable)
        if voters is None:
            voters = self._voter.changes.restored(unreachable=unreachable)
        if voters is not None:
            self._voter.change_voters(lambda changes: voters, answer=lambda result: None)
            self._turn_soon()

    @property
    def _has_met_all(self) -> bool:
        return self._identity.has_met(self.voters, self._settings.node_id)

    async def _find_voters(self) -> None:
        """Ask the bootstrap controllers for the leader, until this node knows a voter.

        Their addresses come from `controller.quorum.bootstrap.servers`.
        """
        listener = self._settings.controller_listener_names[0]
        attempt = 0
        while not self.voters.members:
            addresses = self._settings.controller_bootstrap_addresses
            host, port = addresses[attempt % len(addresses)]
            attempt += 1
            try:
                connection = await self._links.connect(Address(listener, host, port))
                leader = await find_leader(connection, self._cluster_id)
            except (RaftlogError, ApiError) as error:
                if str(error) != self._reported:
                    self._reported = str(error)
                    _log.warning(
                        "can't find the voters of the metadata quorum at %s:%d: %s",
                        host,
                        port,
                        error,
                    )
            else:
                if leader is not None:
                    address = Address(listener, leader.host, leader.port)
                    member = Member(leader.node_id, NO_UUID, (address,))
                    self._voter.members.heard_of(VoterSet((member,), kraft_version=1))
                    self._follow_voters()
                    return
            await asyncio.sleep(FIND_PAUSE_MS / 1000)

    def _follow_voters(self) -> None:
        """Connect to the voters, and tell the other parts of this node where they are."""
        voters = self.voters
        self._followed = (voters, self.contacts)
        self._links.follow()
        for callback in self._voters_changed:
            callback(voters)

    async def committed_beyond(self, offset: Offset, *, timeout_ms: int) -> None:
        """Return when the high watermark is above `offset`, or after `timeout_ms`.

        Returns at once if COMMIT_WAITERS_MAX callers are already waiting.
        """
        if (
            self.high_watermark > offset
            or not self._is_open
            or len(self._commit_waiters) >= COMMIT_WAITERS_MAX
        ):
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._commit_waiters[waiter] = offset
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await waiter
        except TimeoutError:
            pass
        finally:
            self._commit_waiters.pop(waiter, None)

    def avoid_hung_disk(self, is_hung: Callable[[], bool]) -> None:
        """Stop voting and replicating, instead of flushing the log, while `is_hung` returns True.

        The flush would block the event loop, and with it the broker of this node.
        """
        self._voter.is_disk_hung = is_hung

    def on_peer_closed(self, callback: Callable[[NodeId], None]) -> None:
        """Call `callback` each time the connection to another voter is lost.

        That happens, for example, when the other voter's process dies.
        """
        self._peer_closed.append(callback)

    def raft_handler(self, context: RequestContext, body: memoryview) -> Response:
        """Handle RAFT_API_KEY on the controller listener."""
        return self._links.handle(context, body)

    # --- called by the links ----------------------------------------------------------------------

    def log_lost(self) -> None:
        self._use_voter(self._voter.engine.recovery.begin)

    def replaced(self, sign: str) -> None:
        if self._is_open:
            remedy = (
                "If no other process runs as this node, move "
                f"{self._settings.metadata_directory}/{METADATA_TOPIC}-0 away and start it again"
            )
            self._fail(
                Replaced(
                    f"{sign}, so this one is out of date. {remedy}: "
                    "it copies the log from the others"
                )
            )

    def link_opened(self, peer: NodeId) -> None:
        def opened() -> None:
            # An empty log is really new if no other voter knows an earlier directory of this node.
            if self._has_met_all and not self._identity.has_lost_log:
                self._voter.engine.recovery.end()
            self._voter.connected(peer, hasten_s=self._short_delay_s())
            self._turn_soon()

        self._use_voter(opened)

    def link_closed(self, peer: NodeId) -> None:
        def closed() -> None:
            self._voter.disconnected(peer, hasten_s=self._short_delay_s())
            for callback in self._peer_closed:
                callback(peer)
            self._turn_soon()

        self._use_voter(closed)

    def received(self, peer: NodeId, message: Message) -> None:
        def received() -> None:
            self._voter.receive(peer, message)
            self._turn_soon()

        if not self._voter.is_waiting_for_disk:
            self._use_voter(received)

    # --- turns ------------------------------------------------------------------------------------

    def _use_voter(self, action: Callable[[], None]) -> None:
        """Run `action`, unless this voter has stopped.

        After an error the voter's state may be wrong, so it stops. Raises MalformedMessage.
        """
        if not self._is_open:
            return
        try:
            action()
        except MalformedMessage:
            raise
        except Exception as error:
            self._fail(error)

    def _turn_soon(self) -> None:
        """Schedule a turn.

        All events of one iteration of the event loop share that turn, and so share one fsync.
        """
        if self._turn_handle is None:
            self._turn_handle = self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        for handle in (self._timer, self._turn_handle):
            if handle is not None:
                handle.cancel()
        self._timer = self._turn_handle = None
        self._use_voter(self._take_turn)

    def _take_turn(self) -> None:
        if self._voter.is_waiting_for_disk and not self._resume_after_hang():
            return
        self._voter.turn()
        if self._voter.is_waiting_for_disk:
            _log.warning("this controller neither votes nor replicates while its disk hangs")
            # The others notice closed connections at once, and elect a new leader if needed.
            self._links.drop_all()
            self._turn_soon()
            return
        self._wake_waiters()
        if self.leadership.leader_id != NO_NODE:
            self._reports.withdraw()
        if self._followed != (self.voters, self.contacts):
            self._follow_voters()
        if self._voter.has_more_to_do:
            self._turn_soon()
        due_s = self._voter.engine.next_tick_s()
        if due_s is not None:
            self._timer = self._loop.call_at(
                max(due_s, self._loop.time()) + TIMER_SLACK_S, self._turn
            )

    def _resume_after_hang(self) -> bool:
        """Return True if the disk works again. Otherwise schedule the next look."""
        if self._voter.is_disk_hung():
            self._voter.drop_outgoing()
            self._timer = self._loop.call_later(self._voter.raft.timing.heartbeat_s, self._turn)
            return False
        _log.info("this controller votes and replicates again")
        # Messages were dropped, and the protocol allows that only at the end of a connection.
        self._links.drop_all()
        self._voter.drop_outgoing()
        return True

    def _wake_waiters(self) -> None:
        high_watermark = self.high_watermark
        for waiter, offset in tuple(self._commit_waiters.items()):
            if high_watermark > offset and not waiter.done():
                waiter.set_result(None)

    def _short_delay_s(self) -> float:
        part = self._environment.random.uniform(HASTENED_PART_MIN, HASTENED_PART_MAX)
        return part * self._settings.controller_quorum_election_timeout_ms / 1000

    def _stop(self) -> None:
        self._is_open = False
        for handle in (self._timer, self._turn_handle):
            if handle is not None:
                handle.cancel()
        if self.leadership.active:
            try:
                self._state_machine.leadership_changed(
                    Leadership(NO_NODE, self.leadership.epoch, False)
                )
            except Exception:
                _log.exception("the controller failed while it gave up leadership")
        self._voter.close()
        self._is_stopped = True
        for waiter in self._commit_waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _fail(self, error: BaseException) -> None:
        _log.critical(
            "node %d stops taking part in the metadata quorum: %s",
            self._settings.node_id,
            error,
            exc_info=None if isinstance(error, Replaced) else error,
        )
        self._stop()
        self._closing = self._loop.create_task(self._links.close())
        if self._on_fatal is not None:
            self._on_fatal(error)
