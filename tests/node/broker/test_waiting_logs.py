"""A broker with many logs assigns their roles in slices, and the metadata can change meanwhile."""

from __future__ import annotations

import asyncio

from replica_harness import TOPIC_ID, one_broker

from raftlog.node.broker.replication import roles
from raftlog.node.core.metadata.records import RemoveTopicRecord


def test_a_topic_that_is_deleted_during_a_start_leaves_no_log(tmp_path):
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", *[(1,)] * (roles.ROLES_PER_SLICE_MAX + 1))
            await broker.manager.wait_until_created()
            await broker.close()
            await broker.open()
            broker.attach()
            controller.commit(RemoveTopicRecord(topic_id=TOPIC_ID))
            await broker.manager.wait_until_created()
            assert not broker.logs.logs

    asyncio.run(main())
