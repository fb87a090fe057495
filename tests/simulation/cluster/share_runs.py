"""Runs with nothing but a share group.

They find more bugs of share groups in the same time than whole runs.
"""

from __future__ import annotations

import asyncio

from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import standbys
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.share_workers import Sharing
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, Outcome, Run


class ShareRun(Run):
    async def _run_cluster(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        sharing = Sharing(self._client, cluster, has_backoff=self._plan.backoff)
        await sharing.prepare(Admin(*self._client("admin")))
        self._tempo.begin(loop.time())
        await asyncio.gather(
            self._run_faults(), sharing.run(until_s=loop.time() + self._plan.until_s)
        )
        async with asyncio.timeout(RECOVERY_S_MAX):
            await cluster.wait_until_whole()
            watch.problems += await sharing.finish()
        watch.problems += await standbys.wait_until_warm(cluster)


def run_sharing(plan: Plan) -> Outcome:
    """Run a share group through a plan with `sharing`."""
    return virtual_time.run(ShareRun(plan).run())
