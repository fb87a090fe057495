"""Reads the metadata log on a broker-only node, by fetching from the leader of the quorum.

The image is kept in memory only. After a restart it is read again, from the newest snapshot on.
Source: KIP-595, KIP-630.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.base.background import lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Buffer, Environment
from raftlog.base.errors import ApiError, ErrorCode, RaftlogError
from raftlog.base.ids import (
    METADATA_TOPIC,
    METADATA_TOPIC_ID,
    NO_NODE,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_batches, iterate_records, verify
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import in_slices
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage, difference
from raftlog.node.core.metadata.replay import apply_in_slices
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.controllers import FIRST_UNKNOWN_ID, Controllers
from raftlog.node.quorum.voter_set import voters_in

OBSERVER_PREFIX: Final = "raftlog-observer-"  # The client id is this prefix and the node id.
FETCH_WAIT_MS: Final = 500  # As Kafka's brokers do.
FETCH_TIMEOUT_MS: Final = 2000  # Then the next controller is tried.
FETCH_BYTES_MAX: Final = 8 * 1024 * 1024
SNAPSHOT_PIECE_BYTES: Final = 1024 * 1024
SNAPSHOT_BYTES_MAX: Final = 4 * 1024 * 1024 * 1024
CONNECT_TIMEOUT_MS: Final = 1000
RETRY_PAUSE_MS: Final = 50
WARN_AFTER_MS: Final = 5000  # A shorter outage may be an election.

logger = logging.getLogger(__name__)


class DamagedMetadata(RaftlogError):
    """The leader sent invalid metadata. The node must stop, since its image may be wrong."""


class WrongCluster(RaftlogError):
    """The controllers belong to another cluster.

    Either the log directory or `controller.quorum.voters` is wrong.
    """


class MetadataFetcher:
    """Fetches the metadata log, applies its records, and publishes the images to `follower`."""

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        cluster_id: str,
        follower: MetadataFollower,
        on_leader: Callable[[NodeId], None],
        broker_epoch: Callable[[], BrokerEpoch],
        controllers: Controllers,
    ) -> None:
        """`on_leader` is called with the leader of the quorum, or NO_NODE if it is not known."""
        self._settings = settings
        self._environment = environment
        self._cluster_id = cluster_id
        self.login = PeerLogin(settings, settings.controller_listener_names[0])
        self._follower = follower
        self._on_leader = on_leader
        self._broker_epoch = broker_epoch
        self._controllers = controllers
        self._turn = 0  # Selects the voter to try while the leader is unknown.
        self._leader = NO_NODE
        self._leader_epoch: LeaderEpoch = 0
        self._image = MetadataImage()
        self._task: asyncio.Task[None] | None = None
        # Why requests to each controller have failed since the last response.
        self._problems: dict[NodeId, str] = {}
        self._warn_at_ms: int | None = None
        self.high_watermark: Offset = -1  # From the leader's last response, -1 before the first.

    @property
    def is_up_to_date(self) -> bool:
        """True if the image has all committed records.

        A new leader knows what is committed only once it has committed an entry of its own epoch.
        """
        return (
            0 < self.high_watermark <= self._image.offset
            and self._image.epoch >= self._leader_epoch
        )

    def start(self) -> asyncio.Task[None]:
        """Start the task and return it.

        It ends only with an error that must stop the node, such as DamagedMetadata or WrongCluster.
        """
        work = lasting(self._run, "fetching metadata", fatal=(DamagedMetadata, WrongCluster))
        self._task = asyncio.get_running_loop().create_task(work, name="metadata-fetcher")
        return self._task

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            place = self._controllers.choose(self._leader, self._turn)
            node_id, host, port = place
            try:
                peer = await PeerConnection.open(
                    self._environment.network,
                    host,
                    port,
                    client_id=f"{OBSERVER_PREFIX}{self._settings.node_id}",
                    timeout_ms=CONNECT_TIMEOUT_MS,
                    login=self.login,
                )
                try:
                    while await self._fetch(peer, node_id):
                        pass
                finally:
                    peer.close()
            except (PeerUnreachable, ApiError, WrongCluster) as error:
                # Another cluster is fatal only at an address from the settings.
                if isinstance(error, WrongCluster) and self._controllers.is_configured(place):
                    raise
                self._note_failure(node_id, error)
                self._set_leader(NO_NODE, self._leader_epoch)
                self._turn += 1
            await asyncio.sleep(RETRY_PAUSE_MS / 1000)

    def _note_failure(self, node_id: NodeId, error: Exception) -> None:
        """Warn once in each outage. A new broker could otherwise wait in silence for ever."""
        logger.debug("metadata fetch from controller %d failed: %s", node_id, error)
        now_ms = self._environment.clock.monotonic_ms()
        if not self._problems:
            self._warn_at_ms = now_ms + WARN_AFTER_MS
        self._problems[node_id] = str(error)
        if self._warn_at_ms is not None and now_ms >= self._warn_at_ms:
            self._warn_at_ms = None
            logger.warning(
                "this broker reaches no active controller: %s. "
                "Check that the controllers run, and that their port is open to this machine",
                "; ".join(self._problems.values()),
            )

    def _set_leader(self, node_id: NodeId, epoch: LeaderEpoch) -> None:
        self._leader_epoch = max(epoch, self._leader_epoch)
        if node_id != self._leader:
            self._leader = node_id
            self._on_leader(node_id)

    async def _fetch(self, peer: PeerConnection, node_id: NodeId) -> bool:
        """Send one fetch. Return True to continue with this controller."""
        asked = {
            "partition": 0,
            "current_leader_epoch": self._leader_epoch,
            "fetch_offset": self._image.offset,
            "last_fetched_epoch": self._image.epoch,
            "log_start_offset": 0,
            "partition_max_bytes": FETCH_BYTES_MAX,
        }
        fields = {
            "cluster_id": self._cluster_id,
            "replica_state": {
                "replica_id": self._settings.node_id,
                "replica_epoch": self._broker_epoch(),
            },
            "max_wait": FETCH_WAIT_MS,
            "min_bytes": 1,
            "max_bytes": FETCH_BYTES_MAX,
            "topics": [{"topic_id": METADATA_TOPIC_ID, "partitions": [asked]}],
        }
        response = await peer.request(ApiKey.FETCH, fields, timeout_ms=FETCH_TIMEOUT_MS)

        if response.error_code == ErrorCode.inconsistent_cluster_id:
            raise WrongCluster(
                f"wrong cluster id: the controller at {peer.peer} does not belong to cluster "
                f"{self._cluster_id}"
            )
        if response.error_code:
            raise PeerUnreachable(
                f"controller {node_id} refuses the fetch: {response.error_code.name}"
            )
        self._controllers.learn(response.node_endpoints)

        answer = response.responses[0].partitions[0]
        if answer.error_code in (
            ErrorCode.not_leader_or_follower,
            ErrorCode.fenced_leader_epoch,
            ErrorCode.unknown_leader_epoch,
        ):
            return self._redirected(node_id, answer)
        if answer.error_code:
            raise PeerUnreachable(f"controller {node_id} answers {answer.error_code.name}")

        self._problems.clear()
        # If only the address of this controller is known, its response gives its real id.
        leader_id = answer.current_leader.leader_id
        has_learned_id = leader_id != NO_NODE and node_id <= FIRST_UNKNOWN_ID
        self._set_leader(leader_id if has_learned_id else node_id, self._leader_epoch)
        try:
            await self._apply_response(peer, answer)
        except ApiError, PeerUnreachable, DamagedMetadata:
            raise
        except Exception as error:
            raise DamagedMetadata(
                f"can't apply the metadata after offset {self._image.offset}: "
                f"{type(error).__name__}: {error}"
            ) from error
        return True

    def _redirected(self, node_id: NodeId, answer: Fields) -> bool:
        """Use the leader and the epoch that an error response names.

        Return True if this controller is the leader itself.
        """
        # Each is -1 if the controller does not know it.
        leader_id = answer.current_leader.leader_id
        epoch = answer.current_leader.leader_epoch
        may_be_leader = leader_id == node_id or node_id <= FIRST_UNKNOWN_ID
        if may_be_leader and answer.error_code == ErrorCode.fenced_leader_epoch:
            self._set_leader(leader_id, epoch)
            return True

        is_usable = self._controllers.get(leader_id) is not None and epoch >= self._leader_epoch
        self._set_leader(leader_id if is_usable and leader_id != node_id else NO_NODE, epoch)
        # A failure at the leader's address ends this turn. Two steps could always skip the one
        # controller that answers, if that address is outdated.
        if self._leader == NO_NODE:
            self._turn += 1
        return False

    async def _apply_response(self, peer: PeerConnection, answer: Fields) -> None:
        self.high_watermark = max(self.high_watermark, answer.high_watermark)
        if answer.snapshot_id.end_offset >= 0:
            await self._load_snapshot(peer, answer.snapshot_id.end_offset, answer.snapshot_id.epoch)
        elif answer.diverging_epoch.end_offset >= 0:
            # Only committed entries are applied, so this is a different log.
            logger.error(
                "the metadata log differs from what this broker has read up to offset %d; "
                "reading it again from the start",
                self._image.offset,
            )
            self._image = MetadataImage()
        elif answer.records:
            await self._apply(answer.records)

    async def _apply(self, content: Buffer) -> None:
        for header, batch in iterate_batches(content):
            await asyncio.sleep(0)  # At most one batch in each turn of the event loop.
            if header.end_offset <= self._image.offset:
                continue  # The first batch may begin below the offset asked for.
            if header.is_control:
                self._controllers.use(voters_in(batch) or self._controllers.voters)
            records = () if header.is_control else _decoded(batch)
            image, delta = await in_slices(
                apply_in_slices(
                    self._image, records, offset=header.end_offset, epoch=header.leader_epoch
                )
            )
            # While the log is read again from its start, the published image must not go back.
            is_rereading = self._follower.image.offset > image.offset
            self._image = image
            if is_rereading:
                continue
            published = self._follower.image
            if published is not image and published.offset != header.base_offset:
                # This batch does not follow the published image, so its delta does not fit.
                delta = difference(published, image)
            self._follower.publish(image, delta)

    async def _load_snapshot(
        self, peer: PeerConnection, end_offset: Offset, epoch: LeaderEpoch
    ) -> None:
        content = await self._fetch_snapshot(peer, end_offset, epoch)
        records = (
            record
            for header, batch in iterate_batches(content)
            if not header.is_control
            for record in _decoded(batch)
        )
        voters = [
            voters_in(batch) for header, batch in iterate_batches(content) if header.is_control
        ]
        self._controllers.use(next(filter(None, voters), self._controllers.voters))
        self._image, _ = await in_slices(
            apply_in_slices(MetadataImage(), records, offset=end_offset, epoch=epoch)
        )
        if self._image.offset > self._follower.image.offset:
            self._follower.publish(self._image, difference(self._follower.image, self._image))
        logger.info("loaded the metadata snapshot %d-%d", end_offset, epoch)

    async def _fetch_snapshot(
        self, peer: PeerConnection, end_offset: Offset, epoch: LeaderEpoch
    ) -> bytes:
        content = bytearray()
        while True:
            partition = {
                "partition": 0,
                "current_leader_epoch": self._leader_epoch,
                "snapshot_id": {"end_offset": end_offset, "epoch": epoch},
                "position": len(content),
            }
            fields = {
                "cluster_id": self._cluster_id,
                "replica_id": self._settings.node_id,
                "max_bytes": SNAPSHOT_PIECE_BYTES,
                "topics": [{"name": METADATA_TOPIC, "partitions": [partition]}],
            }
            response = await peer.request(
                ApiKey.FETCH_SNAPSHOT, fields, timeout_ms=FETCH_TIMEOUT_MS
            )
            code = ErrorCode(response.error_code)
            piece = response.topics[0].partitions[0] if response.topics else None
            if code is ErrorCode.none and piece is not None:
                code = ErrorCode(piece.error_code)
            if code is not ErrorCode.none or piece is None:
                raise PeerUnreachable(
                    f"the snapshot {end_offset}-{epoch} can't be fetched: {code.name}"
                )
            is_cut_short = not piece.unaligned_records and len(content) < piece.size
            if piece.size > SNAPSHOT_BYTES_MAX or is_cut_short:
                raise DamagedMetadata(
                    f"the snapshot {end_offset}-{epoch} should have {piece.size} bytes, "
                    f"but the controller sent only {len(content)}"
                )
            content += piece.unaligned_records
            if len(content) >= piece.size:
                return bytes(content)


def _decoded(batch: Buffer) -> Iterable[r.MetadataRecord]:
    verify(batch)  # Controllers of earlier releases send their snapshots unchecked.
    return (r.decode(record.value) for record in iterate_records(batch) if record.value is not None)
