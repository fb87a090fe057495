"""What has not changed is not written."""

from __future__ import annotations

import asyncio
from pathlib import Path

from coordinator_fakes import Broker1, virtually
from replica_harness import T0, batch, one_broker


def test_an_idle_member_writes_its_offset_every_five_minutes() -> None:
    async def scenario() -> None:
        one = Broker1()
        await one.elected()
        member = await one.member()
        before = one.replicas.appends
        for _ in range(100):
            assert await one.commit(7, member) == [0]
            await one.heartbeat(member)
            await asyncio.sleep(5)
        assert one.replicas.appends == before + 2

        # Another broker may have stored a later offset.
        one.replicas.is_cut_off = True
        await one.commit(7, member)
        assert one.replicas.appends == before + 3
        await one.groups.close()

    virtually(scenario)


def test_a_repeated_offset_wins_over_commits_that_are_under_way() -> None:
    async def scenario() -> None:
        one = Broker1()
        await one.elected()
        member = await one.member()
        await one.commit(7, member)
        await asyncio.gather(one.commit(9, member), one.commit(7, member))
        assert await one.offset() == 7

        await one.commit_in_transaction(1, 9)
        await one.commit(7, member)
        await one.end_transaction(1, committed=True)
        assert await one.offset() == 7
        await one.groups.close()

    virtually(scenario)


def test_high_watermarks_wait_for_a_new_segment_or_for_their_time(tmp_path: Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):

            async def saved_after_a_record() -> int:
                broker.manager.append(T0, batch("x"), acks=1, timeout_ms=60_000)
                await broker.manager.periodic._checkpoint_if_due()
                return broker.logs.high_watermarks[T0]

            controller.create_topic("t", (1,))
            assert [await saved_after_a_record() for _ in range(2)] == [1, 1]
            broker.log().roll()
            assert [await saved_after_a_record() for _ in range(2)] == [3, 3]
            broker.manager.periodic._checkpoint_due_ms -= 300_000
            assert await saved_after_a_record() == 5

    asyncio.run(main())
