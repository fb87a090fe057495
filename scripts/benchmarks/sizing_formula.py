"""The formula of `raftlog docs sizing`, from a workload to what its brokers use.

The page quotes `Workload` and `counts`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

# The usable share of a broker's core, a network link and a disk. The rest is for a failed machine
# and for moves.
BUSY_MAX: Final = 0.7
BROKERS_MAX: Final = 100_000


@dataclass(frozen=True)
class Workload:
    records_per_s: float
    record_bytes: int  # Key, value and headers.
    linger_ms: float = 0  # With 0, each record is sent alone.
    batch_bytes: int = 1_000_000  # The largest batch, before compression.
    compressed_to: float = 1  # The share that is left after the producer's compression.
    producers: int = 2
    spread: int = 0  # The partitions that a producer writes to at a time. 0: all, as with keys.
    # librdkafka sends 1, Java up to one for each partition of the broker.
    batches_per_request: float = 1
    partitions: int = 6
    replicas: int = 1
    brokers: int = 1
    groups: int = 0  # Each group reads all records as they arrive.
    members: int = 1  # The consumers in each group.
    commit_interval_ms: float = 5000  # Between two offset commits of a member.
    tls: bool = False
    compacted: bool = False
    recompressed: bool = False  # The topic's compression.type is not the producer's.


def counts(w: Workload, turn_s: float) -> dict[str, float]:
    """Return how much of each unit the whole cluster handles in a second."""

    # What arrives at one place during a turn is handled together.
    def gathered(per_s: float, places: int) -> float:
        return per_s / (1 + turn_s * per_s / max(places, 1))

    open_batches = w.producers * (w.spread or w.partitions)
    per_batch = min(
        1 + w.records_per_s / open_batches * w.linger_ms / 1000,
        max(1, w.batch_bytes / (w.record_bytes + 9)),
    )
    batches = w.records_per_s / per_batch
    requests = batches / w.batches_per_request
    kb = (w.records_per_s * (w.record_bytes + 9) * w.compressed_to + batches * 61) / 1000
    copies = w.replicas - 1
    follower_links = min(w.partitions * copies, w.brokers * (w.brokers - 1))
    follower_fetches = gathered(min(batches * copies, requests * (w.brokers - 1)), follower_links)
    group_links = min(w.partitions, w.members * w.brokers)
    consumer_fetches = w.groups * gathered(min(batches, requests * w.members), group_links)
    # A member commits all its partitions, but only if one of them has new records.
    committers = min(w.members, w.partitions)
    commits = w.groups * min(committers * 1000 / w.commit_interval_ms, batches)
    messages = requests + 2 * follower_fetches + consumer_fetches
    return {
        "broker": w.brokers,
        "wake-up": gathered(messages, w.brokers),
        "produce request": requests,
        "produced batch": batches,
        "produced kB": kb,
        "kB among a request's first 64": min(kb, 64 * requests),  # These cost more than the rest.
        "produced record": w.records_per_s,
        "unpacked kB": (w.compressed_to < 1) * kb / w.compressed_to,  # To check the records.
        "follower's fetch": follower_fetches,
        "replicated batch": batches * copies,
        "replicated kB": kb * copies,
        "consumer's fetch": consumer_fetches,
        "partition in that fetch": consumer_fetches * w.partitions / group_links,
        "consumed batch": batches * w.groups,
        "consumed kB": kb * w.groups,
        "offset commit": commits,
        "committed offset": commits * w.partitions / committers,
        "message with TLS": w.tls * messages,
        "kB with TLS": w.tls * kb * (1 + 2 * copies + w.groups),
        "compacted record": w.compacted * w.records_per_s,
        "recompressed kB": w.recompressed * kb,
    }


class Needs(NamedTuple):
    """The resources that all brokers of a workload use in a second."""

    cores: float
    # Each byte counts once, also between two brokers. The headers of TCP and IP do not count.
    network_bytes: float
    disk_bytes: float


class Measured(NamedTuple):
    """The resources that a workload has really used."""

    load: Workload  # With the rate that the producers have reached.
    used: Needs
    # Used by other programs meanwhile. Brokers that wait for a core gather more, and so seem
    # cheaper.
    foreign_cores: float


class Costs(NamedTuple):
    """The fitted part of the formula. The keys are those of `counts`."""

    turn_s: float
    cpu_us: Mapping[str, float]
    network_bytes: Mapping[str, float]


def needs(load: Workload, costs: Costs) -> Needs:
    units = counts(load, costs.turn_s)
    return Needs(
        cores=sum(units[name] * cost for name, cost in costs.cpu_us.items()) / 1e6,
        network_bytes=sum(units[name] * cost for name, cost in costs.network_bytes.items()),
        disk_bytes=units["produced kB"] * 1000 * load.replicas,
    )


def errors(load: Workload, costs: Costs, used: Needs) -> list[float]:
    """Return the relative error of the formula for each of the needs.

    A light workload may fill no new block of the disk.
    """
    return [
        ours / real - 1 if real else math.inf
        for ours, real in zip(needs(load, costs), used, strict=True)
    ]


def with_enough_brokers(load: Workload, costs: Costs) -> Workload | None:
    """Add brokers to the workload until they are at most BUSY_MAX busy.

    Return None if that takes more brokers than partitions.
    """
    fewest = max(load.brokers, load.replicas)
    tried = (
        replace(load, brokers=brokers)
        for brokers in range(fewest, max(fewest, min(load.partitions, BROKERS_MAX)) + 1)
    )
    return next(
        (each for each in tried if needs(each, costs).cores <= BUSY_MAX * each.brokers), None
    )
