"""A user whose permissions for one topic change all the time.

It must never write, read or see what it may not.

A node that is cut off from the controllers still applies the ACLs that it knows, as in Kafka. So
each response is judged by the images of the metadata that the responding node had meanwhile.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.principals import Principal
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import Client, Gone
from tests.simulation.cluster.fragile import FragileCluster

# The user's name, and the beginning of the client ids by which the simulation knows its requests.
GUEST: Final = "guest"
TOPIC: Final = "private"
SETTINGS: Final = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
RIGHTS: Final = (Operation.WRITE, Operation.READ)  # Both imply to see the topic.
CHECKERS: Final = {
    Operation.WRITE: "written without permission",
    Operation.READ: "read without permission",
    None: "seen without permission",
}
CHANGE_PAUSE_MS_MAX: Final = 1_500
FETCHES_PER_SESSION: Final = 4
FETCH_MS_MAX: Final = 500


def as_guest(right: Any, context: Any, *args: Any, **kwargs: Any) -> None:
    """Make a RequestContext with the sender's user, because simulated clients do not log in."""
    right(context, *args, **kwargs)
    if (context.client_id or "").startswith(GUEST):
        context.principal = Principal("User", GUEST)


class Permissions:
    """When each node knew which permissions of the guest, and what the guest did without one."""

    def __init__(self, cluster: FragileCluster) -> None:
        self.problems: list[str] = []
        self._cluster = cluster
        # Periods, by node. The last one may have no end yet.
        self._known: dict[tuple[int, Operation], list[list[float]]] = {}
        self._next_on_image = cluster.on_image
        cluster.on_image = self._image_seen

    def _image_seen(self, node_id: int, image: MetadataImage) -> None:
        granted = {acl.operation for acl in image.acls.values() if acl.principal == f"User:{GUEST}"}
        for right in RIGHTS:
            periods = self._known.setdefault((node_id, right), [])
            is_open = bool(periods) and periods[-1][1] == math.inf
            if right in granted and not is_open:
                periods.append([self._cluster.loop.time(), math.inf])
            elif right not in granted and is_open:
                periods[-1][1] = self._cluster.loop.time()
        self._next_on_image(node_id, image)

    def used(self, port: int, right: Operation | None, began_s: float) -> None:
        """Check that the node at `port` knew a permission at some time since `began_s`.

        None stands for any.
        """
        node_id = self._cluster.node_at(port)
        now_s = self._cluster.loop.time()
        periods = [
            period
            for each in ([right] if right else RIGHTS)
            for period in self._known.get((node_id, each), ())
        ]
        if not any(since_s <= now_s and began_s <= until_s for since_s, until_s in periods):
            self.problems.append(
                f"{CHECKERS[right]}: at {now_s:.3f} s from node {node_id}, since {began_s:.3f} s"
            )


class Owner(Client):
    """Gives the guest permissions and takes them away.

    Also writes to the topic, so that there is something to read.
    """

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.pause(CHANGE_PAUSE_MS_MAX)
            right = self.rng.choice(RIGHTS)
            try:
                if self.rng.random() < 0.5:
                    await self.ask_anyone(ApiKey.CREATE_ACLS, {"creations": [_acl(right)]})
                else:
                    await self._revoke(right)
                await write(self, await self.leader_port(TOPIC, 0))
            except Gone, PeerUnreachable:
                self.forget_leader(TOPIC, 0)

    async def finish(self) -> None:
        """Take away all permissions."""
        for right in RIGHTS:
            while not await self._revoke(right):
                await self.pause()

    async def _revoke(self, right: Operation) -> bool:
        wanted = {
            "resource_type_filter": ResourceType.TOPIC,
            "resource_name_filter": TOPIC,
            "pattern_type_filter": PatternType.LITERAL,
        }
        wanted |= {
            "principal_filter": f"User:{GUEST}",
            "host_filter": None,
            "operation": right,
            "permission_type": Permission.ANY,
        }
        answer = await self.ask_anyone(ApiKey.DELETE_ACLS, {"filters": [wanted]})
        return bool(answer.filter_results[0].error_code == ErrorCode.none)


class Guest(Client):
    """Tries everything, at any node."""

    def __init__(self, *args: Any, permissions: Permissions) -> None:
        super().__init__(*args)
        self._permissions = permissions

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.pause()
            try:
                await self.rng.choice((self._write, self._read, self._look))(
                    self.rng.choice(self._bootstrap())
                )
            except PeerUnreachable:
                continue

    async def try_all(self) -> None:
        """Try everything at every node, after the faults."""
        for port in self._bootstrap():
            for attempt in (self._write, self._read, self._look):
                while True:
                    try:
                        await attempt(port)
                        break
                    except PeerUnreachable:  # A connection from before.
                        await self.pause()

    async def _write(self, port: int) -> None:
        began_s = asyncio.get_running_loop().time()
        if await write(self, port) == ErrorCode.none:
            self._permissions.used(port, Operation.WRITE, began_s)

    async def _read(self, port: int) -> None:
        """Fetch in a session, whose later requests do not name the topic again."""
        partition = {
            "partition": 0,
            "fetch_offset": 0,
            "partition_max_bytes": 1000,
            "current_leader_epoch": -1,
            "log_start_offset": -1,
        }
        topics = [{"topic": TOPIC, "partitions": [partition]}]
        session_id = 0
        for epoch in range(FETCHES_PER_SESSION):
            began_s = asyncio.get_running_loop().time()
            limits = {
                "replica_id": -1,
                "max_wait": FETCH_MS_MAX,
                "min_bytes": 1,
                "max_bytes": 1000,
                "isolation_level": 0,
                "rack_id": "",
            }
            session = {
                "session_id": session_id,
                "session_epoch": epoch,
                "topics": topics,
                "forgotten_topics_data": [],
            }
            answer = await self.ask(port, ApiKey.FETCH, {**limits, **session})
            if any(found.records for topic in answer.responses for found in topic.partitions):
                self._permissions.used(port, Operation.READ, began_s)
            topics = []
            session_id = answer.session_id
            if not session_id:
                return

    async def _look(self, port: int) -> None:
        began_s = asyncio.get_running_loop().time()
        answer = await self.ask(port, ApiKey.METADATA, {"topics": None})
        if any(topic.name == TOPIC for topic in answer.topics):
            self._permissions.used(port, None, began_s)


async def write(client: Client, port: int) -> int:
    """Write a record to the topic, and return the error code."""
    records = encode_batch([Record(0, 1_700_000_000_000, None, b"v", ())])
    data = [{"name": TOPIC, "partition_data": [{"index": 0, "records": records}]}]
    answer = await client.ask(
        port,
        ApiKey.PRODUCE,
        {"transactional_id": None, "acks": 1, "timeout": 1000, "topic_data": data},
    )
    code: int = answer.responses[0].partition_responses[0].error_code
    return code


def _acl(right: Operation) -> dict[str, Any]:
    acl = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": TOPIC,
        "resource_pattern_type": PatternType.LITERAL,
    }
    return acl | {
        "principal": f"User:{GUEST}",
        "host": "*",
        "operation": right,
        "permission_type": Permission.ALLOW,
    }
