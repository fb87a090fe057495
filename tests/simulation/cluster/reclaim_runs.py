"""Workers keep their running jobs while the nodes restart in order, one after the other."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import suppress
from typing import Any, Final

from raftlog.base.protocol.messages import ApiKey
from raftlog.node.network.peers import PeerUnreachable
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Client, Gone, Producer
from tests.simulation.cluster.plans import plan
from tests.simulation.cluster.share_workers import GROUP, RENEW, TOPIC, VERSION, Sharing
from tests.simulation.cluster.simulate import Outcome, Run

SETTLE_S: Final = 3.0


class Holder(Client):
    """Takes all jobs of partition 0 that it can get, and never ends one."""

    def __init__(self, *args: Any, problems: list[str]) -> None:
        super().__init__(*args)
        self.claims: list[dict[str, int]] = []
        self._problems = problems
        self._epoch = 0

    async def hold(self, *, pause_s: float) -> None:
        while True:
            try:
                await self._keep()
                await self._take()
            except Gone, PeerUnreachable:
                self._epoch = 0
                self.forget_leader(TOPIC, 0)
            await asyncio.sleep(pause_s)

    async def _keep(self) -> None:
        if not self.claims:
            return
        (item,) = await self._fetch({"claims": self.claims})
        if len(item.acquired_records) < len(self.claims):
            self._problems.append(f"share group: {self.process} lost a running job")
        renewals = [
            {"first_offset": offset, "last_offset": offset, "acknowledge_types": [RENEW]}
            for offset in sorted(claim["offset"] for claim in self.claims)
        ]
        await self._fetch({"acknowledgement_batches": renewals}, is_renew_ack=True)

    async def _take(self) -> None:
        for item in await self._fetch({}, max_records=100, max_bytes=1 << 20):
            self.claims += [
                {
                    "offset": offset,
                    "delivery_count": got.delivery_count,
                    "log_epoch": item.log_epoch,
                }
                for got in item.acquired_records
                for offset in range(got.first_offset, got.last_offset + 1)
            ]

    async def _fetch(self, partition: dict[str, Any], **more: Any) -> list[Any]:
        partition = {"partition_index": 0, "acknowledgement_batches": [], **partition}
        fields = {
            **dict.fromkeys(("max_wait", "min_bytes", "max_bytes", "max_records", "batch_size"), 0),
            "group_id": GROUP,
            "member_id": self.process,
            "share_session_epoch": self._epoch,
            "may_reclaim": True,
            "topics": [{"topic_id": self.oracle.topic_id(TOPIC), "partitions": [partition]}],
            "forgotten_topics_data": [],
            **more,
        }
        port = await self.leader_port(TOPIC, 0)
        answer = await self.ask(port, ApiKey.SHARE_FETCH, fields, version=VERSION)
        items = [item for topic in answer.responses for item in topic.partitions]
        if answer.error_code or any(item.error_code for item in items):
            raise Gone("the fetch has failed")
        self._epoch += 1
        return items


class ReclaimRun(Run):
    """A slow worker has the first jobs, and a quick one reaches each new leader before it."""

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        sharing = Sharing(self._client, cluster, has_backoff=False)
        await sharing.prepare(Admin(*self._client("admin")))
        self._tempo.begin(asyncio.get_running_loop().time())
        producer = Producer(
            *self._client("jobs"), topic=TOPIC, partition=0, acks=-1, idempotent=True
        )
        slow, quick = (Holder(*self._client("worker"), problems=watch.problems) for _ in range(2))
        await producer.send_until_acknowledged()
        holding = [asyncio.create_task(slow.hold(pause_s=1))]
        await asyncio.sleep(SETTLE_S)
        holding.append(asyncio.create_task(quick.hold(pause_s=0.1)))
        for node_id in cluster.node_ids:
            await producer.send_until_acknowledged()
            await cluster.stop(node_id)
            cluster.start(node_id)
            await cluster.wait_until_whole()
            await asyncio.sleep(SETTLE_S)
        for task in holding:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

        got = sorted((one["offset"], one["delivery_count"]) for one in slow.claims + quick.claims)
        if not slow.claims or got != [(offset, 1) for offset in range(len(got))]:
            watch.problems.append(f"share group: not each job began exactly once: {got}")


def run_reclaiming(seed: int) -> Outcome:
    chosen = dataclasses.replace(plan(seed), sharing=True, permissions=False)
    return virtual_time.run(ReclaimRun(chosen).run())
