"""The check that no partition has two owners, with a scripted coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import random
from types import SimpleNamespace
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from tests.simulation.cluster import consumers
from tests.simulation.cluster.clients import Gone
from tests.simulation.cluster.history import Recorder

TOPIC = "orders"


def new_member(name: str, recorder: Recorder) -> consumers.ConsumerMember:
    oracle = SimpleNamespace(is_deposed=lambda *_: False)
    args = (name, None, list, recorder, random.Random(name), oracle)
    return consumers.ConsumerMember(*args, group="readers", topic=TOPIC)


async def assign(member: consumers.ConsumerMember, *, has_offsets: bool) -> None:
    """Answer one heartbeat with partition 0."""
    topic = SimpleNamespace(topic_id=None, partitions=[0])
    assignment = SimpleNamespace(topic_partitions=[topic])
    answer = SimpleNamespace(error_code=ErrorCode.none, member_epoch=1, assignment=assignment)
    offsets = {(TOPIC, 0): 0} if has_offsets else None
    with (
        mock.patch.object(member, "_ask", return_value=answer),
        mock.patch.object(consumers, "read_offsets", return_value=offsets),
        contextlib.suppress(Gone),
    ):
        await member._heartbeat(1)


@pytest.mark.parametrize(
    "first_has_offsets", [False, True], ids=["first without offsets", "first with offsets"]
)
@pytest.mark.parametrize(
    "second_has_offsets", [False, True], ids=["second without offsets", "second with offsets"]
)
def test_a_member_owns_only_what_its_heartbeats_list(
    first_has_offsets: bool, second_has_offsets: bool
) -> None:
    async def main() -> list[str]:
        recorder = Recorder(asyncio.get_running_loop())
        await assign(new_member("first", recorder), has_offsets=first_has_offsets)
        await assign(new_member("second", recorder), has_offsets=second_has_offsets)
        return recorder.problems

    assert len(asyncio.run(main())) == (1 if first_has_offsets else 0)
