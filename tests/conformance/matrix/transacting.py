"""Checks of transactions. The reference client reads the results back."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from typing import Any, Final

from confluent_kafka import Producer

from .bench import Bench
from .client import READ_COMMITTED, READ_UNCOMMITTED, Copying, Place, Record, wait_for_members
from .grouping import committed
from .outcome import WAIT_S, Cell, Failure, attempt, expect, expect_error, wait_for
from .reference import PARTITIONS, spread_records

FAILOVER_RECORDS: Final = 200
FAILOVER_PAUSE_MS: Final = 20
GROUP: Final = 0  # Types of coordinators in FindCoordinator.
TRANSACTION: Final = 1
FIND_COORDINATOR: Final = 10


def copied(bench: Bench, **options: Any) -> Copying:
    """Copy a topic with the client.

    The copy must equal the original, partition by partition, and the group's offsets must be its
    end.
    """
    wanted = Copying(bench.topic(), bench.topic(), 60, bench.name("g"), bench.name("x"), **options)
    bench.send(wanted.source, spread_records(wanted.count))
    bench.client.copy(wanted)
    expect_copy(bench, wanted)
    return wanted


def expect_copy(bench: Bench, wanted: Copying) -> None:
    expect(in_partitions(bench, wanted.target), in_partitions(bench, wanted.source), "the copy")
    ends = {
        Place(wanted.source, partition): end
        for partition, end in enumerate(bench.ends(wanted.source))
    }
    expect(bench.offsets_of(wanted.group), ends, "offsets of the group")


def in_partitions(
    bench: Bench, topic: str, isolation: str = READ_COMMITTED
) -> dict[int, list[str | None]]:
    """Return the values in each partition, in order."""
    records = bench.stored(topic, isolation=isolation)
    return {
        partition: [record.value for record in records if record.partition == partition]
        for partition in range(PARTITIONS)
    }


def copies(bench: Bench) -> None:
    copied(bench)


def aborts(bench: Bench) -> None:
    """Aborted records are stored but not visible.

    The offsets of aborted transactions are not committed.
    """
    wanted = copied(bench, aborts=True)
    expect(
        len(bench.stored(wanted.target, isolation=READ_UNCOMMITTED)) > wanted.count,
        True,
        "aborted records are stored",
    )


def reads_committed(bench: Bench) -> None:
    """A consumer gets no aborted record, and no record in or after an open transaction."""
    topic = bench.topic(assignment=[[1, 2, 3], [1, 2, 3]])
    producer = Producer(
        {
            "bootstrap.servers": bench.bootstrap_servers,
            "transactional.id": bench.name("x"),
            "log_level": 0,
        }
    )
    producer.init_transactions(WAIT_S)
    with bench.member(topic, bench.name("g"), isolation=READ_COMMITTED) as member:
        bench.send(topic, [Record("k", "before", partition=0)])
        wait_for_members(lambda: member.values == ["before"], "the first record", member)
        producer.begin_transaction()
        producer.produce(topic, "aborted", "k", partition=0)
        producer.flush(WAIT_S)
        # The same node leads both partitions, so a response with the record "other" could have
        # those before it.
        bench.send(topic, [Record("k", "behind", partition=0)])
        bench.send(topic, [Record("k", "other", partition=1)])
        wait_for_members(
            lambda: len(member.values) > 1, "the record in the other partition", member
        )
        expect(member.values, ["before", "other"], "with an open transaction")
        producer.abort_transaction(WAIT_S)
        wait_for_members(
            lambda: len(member.values) > 2, "the record behind the transaction", member
        )
        expect(member.values, ["before", "other", "behind"], "after the abort")


def fences(bench: Bench) -> None:
    """A new producer aborts the open transaction of the old one with the same id.

    The old producer can't commit afterwards.
    """
    topic = bench.topic(1)
    # sarama does not name code 90.
    expect_error(
        bench.client.fence(topic, bench.name("x")),
        "fenced|producer.?epoch|newer producer|code = 90",
    )
    expect([each.value for each in bench.stored(topic)], ["second"], "stored")


def survives_the_coordinators(bench: Bench) -> None:
    """Kill the coordinators of the transactions and of the group (kill -9) while the client copies.

    Both nodes also lead partitions.
    """
    wanted = Copying(
        bench.topic(),
        bench.topic(),
        2 * FAILOVER_RECORDS,
        bench.name("g"),
        bench.name("x"),
        pause_ms=FAILOVER_PAUSE_MS,
    )
    # A client without this feature fails before a node is killed.
    bench.client.copy(replace(wanted, count=0))
    coordinators = (
        coordinator(bench, TRANSACTION, wanted.transactional_id),
        coordinator(bench, GROUP, wanted.group),
    )
    outcome: list[Cell] = []
    copying = threading.Thread(
        target=lambda: outcome.append(attempt(partial(bench.client.copy, wanted))), daemon=True
    )
    copying.start()
    for number, node in enumerate(coordinators):
        copied = number * FAILOVER_RECORDS
        bench.send(wanted.source, spread_records(FAILOVER_RECORDS, first=copied))
        wait_for(
            partial(has_copied, bench, wanted.group, copied + 1, outcome), "the first transaction"
        )
        # Restart the node before all records are copied: librdkafka may wait for the dead
        # coordinator.
        with bench.killed(node):
            wait_for(partial(leads_nothing, bench, node, wanted), "new leaders")
        wait_for(
            partial(has_copied, bench, wanted.group, copied + FAILOVER_RECORDS, outcome), "the copy"
        )
    copying.join(WAIT_S)
    if not outcome or outcome[0].why:
        raise Failure(f"the client did not copy: {outcome}")
    expect_copy(bench, wanted)


def leads_nothing(bench: Bench, node: int, wanted: Copying) -> bool:
    """True if other nodes lead all partitions of both topics."""
    return all(
        node != part.leader
        for topic in (wanted.source, wanted.target)
        for part in bench.partitions(topic)
    )


def has_copied(bench: Bench, group: str, count: int, outcome: list[Cell]) -> bool:
    """True if the group has committed at least this many records, or the client has stopped."""
    return sum(committed(bench, group)) >= count or bool(outcome)


def coordinator(bench: Bench, kind: int, key: str) -> int:
    """Return the node that coordinates a group or a transactional id."""
    found: list[int] = []

    def is_found() -> bool:
        with bench.cluster.client() as client:
            answer = client.request(
                FIND_COORDINATOR, {"key_type": kind, "coordinator_keys": [key]}, version_min=4
            )
        found[:] = [each.node_id for each in answer.coordinators if not each.error_code]
        return bool(found)

    wait_for(is_found, f"the coordinator of {key}")
    return found[0]
