"""Checks that the first offsets on a new cluster are committed.

Like administrators of librdkafka, the client repeats no commit.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftlog.base.errors import ErrorCode
from tests.simulation.cluster.clients import Client, Gone
from tests.simulation.cluster.groups import commit_offsets, coordinator_of

GROUPS: Final = 6


class FirstCommits(Client):
    async def run(self, topic: str) -> None:
        """Commit an offset for each of several groups at once."""
        await asyncio.gather(*(self._commit(f"first-{number}", topic) for number in range(GROUPS)))

    async def _commit(self, group: str, topic: str) -> None:
        while group not in self.coordinators:
            try:
                await coordinator_of(self, group)
            except Gone:
                await self.pause()
        code = await commit_offsets(self, group, {(topic, 0): 0})
        if code is not ErrorCode.none:
            self.recorder.report(f"{self.process} got {code.name} for the first commit of {group}")
