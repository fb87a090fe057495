"""Checks of consumer groups: assignment, rebalances, commits, and a killed coordinator."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from .bench import Bench
from .client import Client, Member, Place, wait_for_members
from .outcome import Failure, NotOffered, expect, wait_for
from .reference import PARTITIONS, some_records, spread_records, values

EVERYTHING = set(range(PARTITIONS))
HEAD_START_S = 2.0


def share(*members: Member) -> bool:
    """True if each partition has exactly one owner, and each member has a partition."""
    held = [partition for member in members for partition in member.partitions]
    return sorted(held) == sorted(EVERYTHING) and all(member.assigned for member in members)


def shares(
    bench: Bench,
    *,
    other: Client | None = None,
    other_strategies: Sequence[str] = (),
    **options: Any,
) -> None:
    """Two members divide the partitions.

    When one leaves, the other gets all. Each record is read once and committed.
    """
    topic = bench.topic()
    group = bench.name("g")
    with bench.member(topic, group, **options) as first:
        wait_for_members(lambda: share(first), "the first member to have all partitions", first)
        second_options = {
            **options,
            **({"strategies": other_strategies} if other_strategies else {}),
        }
        with bench.member(topic, group, of=other, **second_options) as second:
            wait_for_members(
                lambda: share(first, second), "both members to have partitions", first, second
            )
            if (strategies := options.get("strategies")) and options.get("protocol") != "consumer":
                # A group has no assignor during a rebalance, and cooperative members may begin
                # another one.
                assignor = wait_for(
                    lambda: bench.group(group).partition_assignor, "the group to be stable"
                )
                named = assignor.lower().removesuffix("assigner")  # kafkajs has its own names.
                expect(named, (other_strategies or strategies)[-1], "assignor")
            bench.send(topic, spread_records(40))
            wait_for_members(
                lambda: len(first.values) + len(second.values) >= 40,
                "both members to read all records",
                first,
                second,
            )
            expect(sorted(first.values + second.values), sorted(values(0, 40)), "read")
            wait_for_members(
                lambda: committed(bench, group) == [10] * PARTITIONS,
                "all offsets to be committed",
                first,
                second,
            )
        wait_for_members(lambda: share(first), "the remaining member to have all partitions", first)
        bench.send(topic, some_records(20, first=40))
        wait_for_members(
            lambda: set(values(40, 60)) <= set(first.values),
            "the remaining member to read new records",
            first,
        )


def committed(bench: Bench, group: str) -> list[int]:
    return [offset for _, offset in sorted(bench.offsets_of(group).items())]


def with_strategy(bench: Bench, strategy: str) -> None:
    shares(bench, strategies=[strategy])


def cooperative(bench: Bench) -> None:
    """KIP-429: when a second member joins, the first keeps the partitions that do not move."""
    shares(bench, strategies=["cooperative-sticky"])
    topic = bench.topic()
    group = bench.name("g")
    with bench.member(topic, group, strategies=["cooperative-sticky"]) as first:
        wait_for_members(lambda: share(first), "the first member to have all partitions", first)
        before = len(first.history)
        with bench.member(topic, group, strategies=["cooperative-sticky"]) as second:
            wait_for_members(
                lambda: share(first, second), "both members to have partitions", first, second
            )
            expect(
                {len(held) for held in first.history[before:]},
                {PARTITIONS // 2},
                "number of partitions during the rebalance",
            )


def mixed_strategies(bench: Bench) -> None:
    """One member prefers roundrobin, the other supports only range: the group uses range.

    This allows a rolling change.
    """
    shares(bench, strategies=["roundrobin", "range"], other_strategies=["range"])


def with_librdkafka(bench: Bench) -> None:
    """One group with members of this client and of confluent-kafka."""
    from .confluent import Confluent

    if not bench.client.reads_newer_subscriptions:
        raise NotOffered
    other = Confluent()
    other.start(bench.cluster.bootstrap_servers)
    shares(bench, other=other, strategies=["range"])


def consumer_protocol(bench: Bench) -> None:
    """KIP-848: the coordinator assigns the partitions, and the group has the type "consumer"."""
    from confluent_kafka import ConsumerGroupType

    shares(bench, protocol="consumer")
    topic = bench.topic()
    group = bench.name("g")
    with bench.member(topic, group, protocol="consumer") as member:
        wait_for_members(lambda: share(member), "all partitions", member)
        expect(bench.group(group).type, ConsumerGroupType.CONSUMER, "type")


def share_group(bench: Bench) -> None:
    """Two members divide the records of one partition, and each is done once."""
    topic = bench.topic(1)
    group = bench.name("g")
    bench.set_group_config(group, "share.auto.offset.reset", "earliest")
    with (
        bench.member(topic, group, protocol="share") as first,
        bench.member(topic, group, protocol="share") as second,
    ):
        sent = 0

        def both_get_some() -> bool:  # One member may take all that is there.
            nonlocal sent
            bench.send(topic, some_records(20, first=sent))
            sent += 20
            wait_for_members(
                lambda: len(first.values) + len(second.values) >= sent, "all records", first, second
            )
            return bool(first.values and second.values)

        wait_for_members(both_get_some, "both members to get records", first, second)
    expect(sorted(first.values + second.values), sorted(values(0, sent)), "records of both members")


def resumes(bench: Bench) -> None:
    """A new member continues at the offsets that the previous one has committed."""
    topic = bench.topic()
    group = bench.name("g")
    bench.send(topic, some_records(20))
    with bench.member(topic, group) as first:
        wait_for_members(lambda: len(first.values) >= 20, "all records", first)
        wait_for_members(
            lambda: sum(committed(bench, group)) == 20, "all offsets to be committed", first
        )
    bench.send(topic, some_records(10, first=20))
    with bench.member(topic, group) as second:
        wait_for_members(
            lambda: len(second.values) >= 10, "the second member to read the new records", second
        )
        expect(sorted(second.values), sorted(values(20, 30)), "records read after the commit")


def static_member(bench: Bench) -> None:
    """A static member that returns within its session keeps its partitions, without a rebalance."""
    topic = bench.topic()
    group = bench.name("g")
    slow = {"session_ms": 30_000}  # Some programs take long to start.
    with bench.member(topic, group, instance="one", **slow) as first:
        wait_for_members(lambda: share(first), "the first member to have all partitions", first)
        with bench.member(topic, group, instance="two", **slow) as second:
            wait_for_members(
                lambda: share(first, second), "both members to have partitions", first, second
            )
            others = first.history.copy()
            held = second.assigned
        names = {each.group_instance_id for each in bench.group(group).members}
        if names != {"one", "two"}:
            raise Failure(f"members after one stopped: {names}")
        with bench.member(topic, group, instance="two", **slow) as again:
            wait_for_members(
                lambda: again.assigned == held,
                "the returned member to have its old partitions",
                first,
                again,
            )
            expect(first.history, others, "partitions of the other member")


def by_pattern(bench: Bench, protocol: str = "") -> None:
    """A regular expression subscribes to all matching topics, including new ones."""
    prefix = bench.name("regex")
    first = f"{prefix}-a"
    other = bench.topic(1)
    bench.topic(1, name=first)
    with bench.member(f"^{prefix}-.*", bench.name("g"), protocol=protocol) as member:
        wait_for_members(lambda: member.assigned == {Place(first, 0)}, "the matching topic", member)
        later = f"{prefix}-b"
        bench.topic(1, name=later)
        wait_for_members(
            lambda: member.assigned == {Place(first, 0), Place(later, 0)}, "the new topic", member
        )
        bench.send(later, some_records(3))
        bench.send(other, some_records(1, first=9))
        wait_for_members(lambda: sorted(member.values) == values(0, 3), "its records", member)


def before_its_topic(bench: Bench) -> None:
    """A consumer subscribes to a missing topic, and reads what a producer sends later."""
    topic = bench.name()
    group = bench.name("g")
    with bench.member(topic, group) as member:
        # Some clients let the broker create the topic. The others leave that to the producer.
        deadline_s = time.monotonic() + HEAD_START_S
        wait_for_members(
            lambda: member.assigned or time.monotonic() > deadline_s, "its head start", member
        )
        bench.send(topic, some_records(3))
        wait_for_members(lambda: sorted(member.values) == values(0, 3), "its records", member)


def commits_with_metadata(bench: Bench) -> None:
    topic = bench.topic()
    group = bench.name("g")
    bench.client.commit(group, Place(topic, 2), 42, "note")
    expect(bench.offsets_of(group), {Place(topic, 2): 42}, "committed")
    # confluent-kafka also commits the zero byte at the end of its C string.
    expect(
        {place: note.removesuffix("\0") for place, note in bench.metadata_of(group).items()},
        {Place(topic, 2): "note"},
        "metadata",
    )
    expect(
        tuple(bench.client.committed(group, Place(topic, 2))),
        (42, "note"),
        "metadata as the client reads it",
    )


def survives_the_coordinator(bench: Bench) -> None:
    """After a kill -9 of the coordinator the members continue.

    No committed record is lost or read again.
    """
    topic = bench.topic()
    group = bench.name("g")
    bench.send(topic, some_records(20))
    with bench.member(topic, group) as member:
        wait_for_members(lambda: len(member.values) >= 20, "all records", member)
        wait_for_members(
            lambda: sum(committed(bench, group)) == 20, "all offsets to be committed", member
        )
        coordinator = bench.group(group).coordinator.id
        with bench.killed(coordinator):
            wait_for(
                lambda: coordinator not in [part.leader for part in bench.partitions(topic)],
                "new leaders",
            )
            bench.send(topic, some_records(20, first=20))
            wait_for_members(
                lambda: set(values(0, 40)) <= set(member.values),
                "the records written after the kill",
                member,
            )
            wait_for_members(
                lambda: sum(committed(bench, group)) == 40, "their offsets to be committed", member
            )
            # Close the member before the node is back: kafkajs may otherwise never stop.
            member.close()
        expect(
            len([value for value in member.values if int(value[1:]) < 20]),
            20,
            "number of records read that were committed before the kill",
        )
