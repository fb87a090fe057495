"""PURE checks of partitions: their replicas, and the brokers that should have them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import sqrt
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    GAPS_TOPIC_PREFIX,
    JOB_TOPIC_PREFIX,
    TopicPartition,
)
from raftlog.base.protocol.history import Why
from raftlog.base.state_topics import BY_NAME
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command, with_options

from ..facts import Facts, Partition
from ..findings import ARGUMENTS_MAX, Finding, Fix, Level, listed, some, verb
from .damage import stuck_followers
from .links import cut_off_followers
from .nodes import start_or_look

MINIMUM: Final = "min.insync.replicas"
AUTOMATIC: Final = "auto.leader.rebalance.enable"
STRAY_SHARE_MAX: Final = 0.1  # Kafka's leader.imbalance.per.broker.percentage.
UNEVEN_SHARE_MIN: Final = 0.25
# Random placement rarely differs by this many standard deviations.
UNEVEN_DEVIATIONS_MIN: Final = 4
EMPTY_AVERAGE_MIN: Final = 5
REPLICAS_WANTED: Final = 3
INTERNAL: Final = {name: state.outage for name, state in BY_NAME.items()}


def check_under_replicated(facts: Facts) -> Iterator[Finding]:
    """Report replicas that are not in sync although their brokers are running."""
    # The finding of a fault counts the replicas that it keeps out.
    faulty = {each.node for each in facts.faults if each.is_judged} | facts.faulty(Why.HUNG_DISK)
    lagging = grouped(
        (node, partition)
        for partition in facts.partitions or ()
        for node in partition.missing
        if partition.leader >= 0 and node in facts.live
        # Other checks report these.
        if node not in faulty or node in partition.offline
        if node not in (*cut_off_followers(facts, partition), *stuck_followers(facts, partition))
    )
    for node, partitions in sorted(lagging.items()):
        names = [partition.name for partition in partitions]
        why, fix = _why_lagging(facts, node, partitions)
        yield Finding(
            Level.PROBLEM,
            (
                f"{some(names, 'partition')} {verb(len(names), 'is', 'are')} under-replicated: "
                f"the replica on broker {node} is not in sync"
            ),
            f"{why} Until it is in sync, its copy does not protect the newest records.",
            (fix,),
            (*map(str, names), f"broker {node}"),
        )


def _why_lagging(facts: Facts, node: int, partitions: Sequence[Partition]) -> tuple[str, Fix]:
    broker = (facts.brokers or {})[node]
    settings = (facts.broker_settings or {}).get(node, {})
    throttle = settings.get("follower.replication.throttled.rate")
    look = Fix(
        shell_command("raftlog", "cluster", "log-dirs", "--broker", node, "--replicas"),
        "shows how far each replica is behind",
    )
    if any(node in partition.offline for partition in partitions):
        fix = Fix(
            shell_command("raftlog", "cluster", "log-dirs", "--broker", node),
            "shows the error of its disk",
        )
        return "The broker can't use the log directory of the replica.", fix
    if broker.silence is not None:
        return "The broker does not answer this machine either.", start_or_look(facts, node)
    if throttle is not None and throttle.source == "broker":
        fix = Fix(
            shell_command(
                "raftlog", "configs", "unset", "broker", node, "follower.replication.throttled.rate"
            ),
            "if no partitions are being moved",
        )
        return f"Its replication is throttled to {int(throttle.value):,} bytes per second.", fix
    return (
        "The broker was started a short time ago and is catching up, "
        "or its disk or network is too slow. "
        "After repeated failures of a link, it waits up to a minute.",
        look,
    )


def check_in_sync_minimum(facts: Facts) -> Iterator[Finding]:
    """Report partitions that refuse writes, because their ISR is below min.insync.replicas."""
    short: dict[tuple[int, int], list[TopicPartition]] = defaultdict(list)
    cut_off: list[TopicPartition] = []
    for partition in facts.partitions or ():
        settled = len(partition.replicas) - len(partition.adding)
        # Kafka caps min.insync.replicas at the number of replicas.
        wanted = min(
            int(facts.topic_setting(partition.name.topic, "min.insync.replicas") or 1), settled
        )
        if partition.leader >= 0 and len(partition.isr) < wanted:
            names = (
                cut_off
                if cut_off_followers(facts, partition)
                else short[len(partition.isr), wanted]
            )
            names.append(partition.name)
    # A lower minimum would put new records only on the broker that the others can't reach.
    if cut_off:
        yield Finding(
            Level.PROBLEM,
            (
                f"{some(cut_off, 'partition')} {verb(len(cut_off), 'refuses', 'refuse')} "
                "writes with acks=all"
            ),
            (
                "Too few replicas are in sync, because followers can't reach the leader. "
                "Writes continue when they can."
            ),
            (
                Fix(
                    shell_command(
                        "raftlog", "topics", "describe", *with_options(arguments(cut_off))
                    ),
                    "shows when they are in sync again",
                ),
            ),
            tuple(map(str, cut_off)),
        )
    for (count, wanted), names in sorted(short.items()):
        topics = arguments(names)
        yield Finding(
            Level.PROBLEM,
            (
                f"{some(names, 'partition')} {verb(len(names), 'refuses', 'refuse')} "
                "writes with acks=all"
            ),
            (
                f"min.insync.replicas is {wanted}, "
                f"and only {counted(count, 'replica')} of each {verb(count, 'is', 'are')} in sync."
            ),
            (
                Fix(
                    shell_command(
                        "raftlog",
                        "topics",
                        "alter",
                        *with_options(topics, "--config", f"min.insync.replicas={count}"),
                    ),
                    "if writes must go on with less safety; when the replicas are back, "
                    f"undo it with `{_earlier_minimum(facts, topics, wanted)}`",
                ),
            ),
            tuple(map(str, names)),
        )


def _earlier_minimum(facts: Facts, topics: Sequence[str], value: int) -> str:
    settings = ((facts.topic_settings or {}).get(topic, {}).get(MINIMUM) for topic in topics)
    is_own = any(each is not None and each.source == "topic" for each in settings)
    options = ("--config", f"{MINIMUM}={value}") if is_own else ("--unset", MINIMUM)
    return shell_command("raftlog", "topics", "alter", *with_options(topics, *options))


def check_leadership(facts: Facts) -> Iterator[Finding]:
    """Report brokers that do not lead the partitions for which they are the preferred leader.

    That is normal after a restart, so it is not reported if the cluster corrects it by itself.
    """
    preferred: Counter[int] = Counter()
    stray: dict[int, list[TopicPartition]] = defaultdict(list)
    for partition in facts.partitions or ():
        node = partition.replicas[0] if partition.replicas else -1
        if node in facts.live and node in partition.isr and partition.leader >= 0:
            preferred[node] += 1
            if partition.leader != node:
                stray[node].append(partition.name)
    uneven = {
        node: names
        for node, names in sorted(stray.items())
        if len(names) > STRAY_SHARE_MAX * preferred[node]
    }
    if not uneven:
        return
    names = [name for each in uneven.values() for name in each]
    automatic = {
        settings[AUTOMATIC].value
        for settings in (facts.broker_settings or {}).values()
        if AUTOMATIC in settings
    }
    if automatic == {"true"}:
        return
    soon = (
        f"It stays so, because {AUTOMATIC} is false."
        if "false" in automatic
        else f"If {AUTOMATIC} is true, the cluster corrects this within some minutes."
    )
    yield Finding(
        Level.WARNING,
        (
            f"leadership is uneven: other brokers lead {counted(len(names), 'partition')} of "
            f"{listed(uneven, 'broker')}"
        ),
        f"The other brokers have more work than planned. {soon}",
        (Fix("raftlog topics elect-leaders --all", "corrects it at once"),),
        tuple(f"broker {node}" for node in uneven),
    )


def check_placement(facts: Facts) -> Iterator[Finding]:
    """Report brokers with far more or fewer replicas, or preferred leaderships, than the others."""
    partitions = facts.partitions or ()
    all_nodes = [node for partition in partitions for node in partition.replicas]
    known = facts.live | set(all_nodes)  # Brokers that are down count, because they may return.
    leaders = Counter(partition.replicas[0] for partition in partitions if partition.replicas)
    replicas = Counter(all_nodes)
    for what, counts, peers in (
        *(("replicas", replicas, peers) for peers in _by_machine_size(facts, known)),
        ("leaders", leaders, known),
    ):
        average = sum(counts[node] for node in peers) / max(len(peers), 1)
        uneven = [node for node in sorted(facts.live & peers) if _is_uneven(counts[node], average)]
        if uneven:
            yield Finding(
                Level.WARNING,
                (
                    f"{what} are unevenly distributed: "
                    f"{listed(f'broker {node} has {counts[node]:,}' for node in uneven)}, "
                    f"the average is {average:,.0f}"
                ),
                (
                    "The brokers with the most work limit the whole cluster, "
                    "and their disks are full first."
                ),
                (
                    Fix(
                        "raftlog cluster rebalance --watch",
                        "when all brokers run again" if known - facts.live else "",
                    ),
                ),
                tuple(f"broker {node}" for node in uneven),
            )
            return


def _by_machine_size(facts: Facts, nodes: set[int]) -> list[set[int]]:
    """Group brokers by the number of brokers on their machine.

    Only such brokers are comparable: a machine has at most one replica of a partition, however many
    brokers it runs.
    """
    sizes = Counter(map(facts.machine_of, nodes))
    return [
        {node for node in nodes if sizes[facts.machine_of(node)] == size}
        for size in sorted(set(sizes.values()))
    ]


def _is_uneven(count: int, average: float) -> bool:
    if count == 0 and average >= EMPTY_AVERAGE_MIN:
        return True
    tolerance = max(UNEVEN_SHARE_MIN * average, UNEVEN_DEVIATIONS_MIN * sqrt(average))
    return abs(count - average) > tolerance


def check_internal_topics(facts: Facts) -> Iterator[Finding]:
    """Report internal topics that have fewer replicas than they should."""
    wanted = replicas_wanted(facts)
    for topic, count in replica_counts(facts).items():
        if topic in INTERNAL and count < wanted:
            yield Finding(
                Level.WARNING,
                f"the internal topic {topic} has only {counted(count, 'replica')}",
                (
                    f"If {'its broker is' if count == 1 else 'its brokers are'} down, "
                    f"{INTERNAL[topic]}."
                ),
                (
                    Fix(
                        shell_command(
                            "raftlog",
                            "topics",
                            "reassign",
                            topic,
                            "--replication-factor",
                            wanted,
                            "--execute",
                        )
                    ),
                ),
                (topic,),
            )


def replicas_wanted(facts: Facts) -> int:
    """Return how many replicas a topic should have to survive the loss of a machine."""
    return min(REPLICAS_WANTED, facts.machine_count(facts.live))


def check_single_replicas(facts: Facts) -> Iterator[Finding]:
    """Report topics with a single replica, if the cluster has a machine for a second one."""
    names = [
        topic
        for topic, count in replica_counts(facts).items()
        if count == 1 and topic not in INTERNAL
    ]
    if names and facts.machine_count(facts.live) > 1:
        yield Finding(
            Level.WARNING,
            f"{some(names, 'topic')} {verb(len(names), 'has', 'have')} only one replica",
            (
                "If its broker is down, a partition can't be used. If the disk is lost, "
                "so are the records."
            ),
            (
                Fix(
                    shell_command(
                        "raftlog",
                        "topics",
                        "reassign",
                        *with_options(
                            arguments(names),
                            "--replication-factor",
                            replicas_wanted(facts),
                            "--execute",
                        ),
                    )
                ),
            ),
            tuple(names),
        )


def replica_counts(facts: Facts) -> dict[str, int]:
    """Return the lowest replication factor among the partitions of each topic.

    The topics of jobs are left out, because the user has not chosen their settings.
    """
    counts: dict[str, int] = {}
    for partition in facts.partitions or ():
        topic = partition.name.topic
        if topic.startswith((JOB_TOPIC_PREFIX, GAPS_TOPIC_PREFIX)):
            continue
        counts[topic] = min(counts.get(topic, len(partition.replicas)), len(partition.replicas))
    return dict(sorted(counts.items()))


def arguments(names: Iterable[TopicPartition | str]) -> list[str]:
    """Return topics, or the topics of partitions, as the arguments of a command.

    If there are too many, the next diagnosis names the others.
    """
    topics = list(
        dict.fromkeys(name.topic if isinstance(name, TopicPartition) else name for name in names)
    )
    return topics[:ARGUMENTS_MAX]
