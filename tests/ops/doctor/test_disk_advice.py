"""The advice for a disk costs no more than it must, says what it costs, and is never undone."""

from __future__ import annotations

import random
import re

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_report import Chunk
from raftlog.ops.doctor.checks.disks import WITHOUT_LOSS, check_space
from raftlog.ops.doctor.facts import Directory, Facts, Growth, Partition, Reading, Replica, Setting
from raftlog.pipelines.job_state.positions import SizeLimit, advised_bytes

MIB = 1 << 20
HOUR_S = 3600.0
TOTAL_MIB = 10_000


def facts_of(sizes_mib, *, free_mib, paces_mib=None, limits=(), host="north", **more):
    """Each topic has one partition, with records of 1 MiB. The paces are for each hour."""
    replicas, settings = [], {}
    for topic, size_mib in sizes_mib.items():
        pace = paces_mib[topic] * MIB / HOUR_S if paces_mib else 0
        ends_s = float("inf")
        if topic in limits and pace:
            ends_s = max(limits[topic] - size_mib * MIB, 0) / pace
        chunks = tuple(Chunk(offset + 1, MIB) for offset in range(size_mib if not pace else 0))
        growth = (Growth(HOUR_S, pace, ends_s),)
        replicas.append(Replica(TopicPartition(topic, 0), size_mib * MIB, growth, 0, chunks))
        settings[topic] = {
            "cleanup.policy": Setting("compact" if topic == "table" else "delete"),
            "retention.bytes": Setting(str(limits[topic] if topic in limits else -1)),
            "segment.bytes": Setting(str(MIB)),
        }
    return Facts(
        directories=[
            Directory(1, host, "/a", None, TOTAL_MIB * MIB, free_mib * MIB, tuple(replicas))
        ],
        partitions=[Partition(each.name, 1, (1,), (1,)) for each in replicas],
        topic_settings=settings,
        **{"readings": [], **more},
    )


def limits_in(facts):
    commands = " ".join(fix.command for each in check_space(facts) for fix in each.fixes)
    found = re.findall(r"alter (\w+) --config retention.bytes=(\d+)", commands)
    return {topic: int(size) for topic, size in found}


@pytest.mark.parametrize("part", ["readings", "job_readings"])
@pytest.mark.parametrize(
    ("size_mib", "cost"), [(450, "all its 450 records"), (900, "its oldest 450 records")]
)
def test_a_deletion_says_what_it_costs(part, size_mib, cost):
    reading = Reading("billing", TopicPartition("orders", 0), 3, 0, size_mib)
    facts = facts_of({"table": 8000, "orders": size_mib}, free_mib=800, **{part: [reading]})
    (finding,) = check_space(facts)
    assert WITHOUT_LOSS in finding.meaning
    assert f"deletes {cost} for good; group billing has not read" in finding.fixes[0].when


def test_a_stopped_node_gets_no_command_that_needs_a_broker():
    (finding,) = check_space(facts_of({"table": 9900}, free_mib=0, host=""))
    assert WITHOUT_LOSS in finding.meaning
    assert [fix.command for fix in finding.fixes] == ["df -h /a"]


@pytest.mark.parametrize(
    ("sizes_mib", "limited"),
    [
        ({"clicks": 4700, "payments": 60}, {"clicks"}),
        ({"clicks": 4700, "views": 3000, "payments": 60}, {"clicks", "views"}),
        ({f"t{number}": 500 for number in range(10)}, {f"t{number}" for number in range(10)}),
    ],
)
def test_only_the_topics_that_matter_get_a_limit(sizes_mib, limited):
    free_mib = TOTAL_MIB - sum(sizes_mib.values())
    facts = facts_of(sizes_mib, free_mib=free_mib, paces_mib=sizes_mib)
    assert limits_in(facts).keys() == limited


def test_limits_end_the_finding_and_agree_with_the_advice_for_readers():
    limited_count = held_count = 0
    for seed in range(300):
        chance = random.Random(seed)
        sizes = {topic: int(2000 * chance.random() ** 2) + 2 for topic in "abcd"}
        disk = {
            "free_mib": chance.randint(1001, TOTAL_MIB - sum(sizes.values())),
            "paces_mib": {topic: size * chance.random() for topic, size in sizes.items()},
        }
        unread = chance.randint(2, sizes["a"])
        reading = Reading("mail", TopicPartition("a", 0), sizes["a"] - unread, 0, sizes["a"])
        facts = facts_of(sizes, **disk, readings=[reading])
        limits = limits_in(facts)
        held_count += any("group mail has not read" in one.meaning for one in check_space(facts))
        if limits:
            limited_count += 1
            after = facts_of(sizes, **disk, limits=limits, readings=[reading])
            assert not list(check_space(after)), seed
        if "a" in limits:
            assert advised_bytes(unread, SizeLimit(limits["a"], MIB)) is None, seed

        raised = {"a": advised_bytes(unread, SizeLimit(unread * MIB, MIB))}
        assert "a" not in limits_in(facts_of(sizes, **disk, limits=raised, readings=[reading])), (
            seed
        )
    assert min(limited_count, held_count) > 10
