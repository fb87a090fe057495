"""PURE checks of the nodes: whether they run, can be reached, and agree with each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.text.addresses import is_loopback
from raftlog.text.display import counted, duration_text
from raftlog.text.shell import KAFKA_START, shell_command

from ..facts import Broker, Facts, Quorum, Voter
from ..findings import Finding, Fix, Level, listed, verb

# Voters ask the active controller for new records at least twice a second.
SILENT_MS_MAX: Final = 5_000
BEHIND_MS_MAX: Final = 10_000
# Clusters of this size are expected to survive a failure, so one controller is too few.
BROKERS_FOR_VOTERS: Final = 3
WITHOUT_CONTROLLER: Final = (
    "Topics can't be changed, and a broker that fails is not replaced as leader."
)
# For a majority that can't be asked. A recovery beside a working quorum would split the cluster.
MAY_WORK_ELSEWHERE: Final = (
    "They may be working behind a broken link, so check the network first. "
    "If their machines are lost, see `raftlog docs lost-quorum`."
)


def is_stopped(host: str, reason: str) -> bool:
    """True if the error of a connection proves that a node does not run.

    A refusal from another machine proves nothing, because a firewall may have sent it.
    """
    is_refusal = "connection refused" in reason.lower() or "actively refused" in reason  # Windows.
    return is_refusal and is_loopback(host)


def is_missing(voter: Voter) -> bool:
    return voter.silent_ms is None or voter.silent_ms > SILENT_MS_MAX


def start_fix(facts: Facts, node: int) -> Fix:
    if node in facts.machines:
        effect = (
            f"starts all brokers of the machine {facts.machines[node]}; "
            "stop those that run first. If it has a container, start that instead"
        )
        return Fix(start_command(facts, of_machine=True), effect)
    return Fix(start_command(facts), f"starts it again, on the machine of node {node}")


def start_command(facts: Facts, *, of_machine: bool = False) -> str:
    if not facts.is_raftlog:
        return shell_command(KAFKA_START, "FILE")
    return shell_command("raftlog", "start", "-c", "DIR" if of_machine else "FILE")


def check_brokers(facts: Facts) -> Iterator[Finding]:
    """Report brokers that are down, including unregistered ones that still have replicas."""
    brokers = facts.brokers or {}
    replicas = Counter(node for partition in facts.partitions or () for node in partition.replicas)
    most = max((len(partition.replicas) for partition in facts.partitions or ()), default=0)
    for node in sorted({*brokers, *replicas} - facts.live - facts.cut_off):
        if replicas[node] and node in brokers and brokers[node].runs_fenced:
            yield _broker_problem(
                brokers[node],
                f"{brokers[node]} runs, but is fenced",
                "It leads no partition. It is starting or stopping, or has given up its "
                "partitions because of its disk or its links. Its log has the reason.",
                Fix("raftlog cluster describe", "shows whether it is back"),
            )
            continue
        count = replicas[node]
        if not count:
            yield Finding(
                Level.WARNING,
                f"{brokers[node]} is down, and has no partitions",
                "No partition needs it.",
                (
                    Fix(
                        shell_command("raftlog", "cluster", "unregister", node),
                        "if it will not come back",
                    ),
                    start_fix(facts, node),
                ),
                (f"broker {node}",),
            )
            continue
        replace = Fix(
            shell_command("raftlog", "cluster", "replace", node), "if it will not come back"
        )
        is_voter = facts.quorum is not None and any(
            voter.node_id == node for voter in facts.quorum.voters
        )
        has_leaderless = any(
            partition.leader < 0 and node in partition.replicas
            for partition in facts.partitions or ()
        )
        # In these cases the remaining brokers can't take its place, so it needs a new machine.
        if facts.machine_count(facts.live) < most or is_voter or has_leaderless:
            replace = Fix(
                shell_command("raftlog", "cluster", "replace", node, "--dir", "DIR"),
                "if it will not come back, on a new machine",
            )
        yield Finding(
            Level.PROBLEM,
            f"{brokers[node]} is down"
            if node in brokers
            else f"broker {node} has replicas, but is not registered",
            (
                f"{counted(count, 'partition')} {'has' if count == 1 else 'have'} one replica "
                "less until it is back."
            ),
            (start_fix(facts, node), replace),
            (f"broker {node}",),
        )


def check_listeners(facts: Facts) -> Iterator[Finding]:
    """Report running brokers whose advertised address clients can't use."""
    live = [broker for node, broker in sorted((facts.brokers or {}).items()) if node in facts.live]
    for broker in live:
        if (finding := _listener_finding(facts, broker, live)) is not None:
            yield finding


def _listener_finding(facts: Facts, broker: Broker, live: Sequence[Broker]) -> Finding | None:
    """Return the first problem of a broker's address, or None."""
    address = f"{broker.host}:{broker.port}"
    is_remote_client = bool(facts.asked) and not any(map(is_loopback, facts.asked))
    if is_remote_client and is_loopback(broker.host):
        text = f"broker {broker.node_id} tells clients to connect to {address}"
        meaning = (
            "That is an address of the client's own machine, "
            "so clients on other machines do not find the broker."
        )
        return _broker_problem(broker, text, meaning, _address_fix(facts, broker))

    sharing = [one.node_id for one in live if (one.host, one.port) == (broker.host, broker.port)]
    if len(sharing) > 1:
        if broker.node_id != sharing[0]:  # The finding of the first one names all of them.
            return None
        text = f"{listed(sharing, 'broker')} advertise the same address, {address}"
        meaning = "Clients that need one of them reach another one, which refuses their requests."
        return _broker_problem(broker, text, meaning, _address_fix(facts, broker))

    if broker.is_timed_out:
        text = f"{broker} does not answer"
        meaning = (
            "Its process hangs, or the network is cut. "
            "Clients can't use the partitions that it leads until others take over."
        )
        return _broker_problem(broker, text, meaning, start_fix(facts, broker.node_id))

    if broker.silence is None:
        return None
    if facts.quorum is not None and facts.quorum.leader < 0:
        text = f"{broker} is down, or can't be reached: {broker.silence}"
        meaning = (
            "Without an active controller it still counts as running, "
            "and keeps the partitions that it leads."
        )
        return _broker_problem(broker, text, meaning, start_fix(facts, broker.node_id))

    text = f"{broker} can't be reached from this machine: {broker.silence}"
    meaning = (
        "Clients use the address that a broker advertises. "
        "Those on this machine can't use the partitions that it leads."
    )
    return _broker_problem(broker, text, meaning, _address_fix(facts, broker))


def _broker_problem(broker: Broker, text: str, meaning: str, fix: Fix) -> Finding:
    return Finding(Level.PROBLEM, text, meaning, (fix,), (f"broker {broker.node_id}",))


def _address_fix(facts: Facts, broker: Broker) -> Fix:
    # With --set, all brokers of the machine would get the same address.
    if broker.node_id in facts.machines:
        change = (
            "if the address is wrong: correct advertised.listeners of broker "
            f"{broker.node_id}, then restart its machine or container"
        )
        return Fix(start_command(facts, of_machine=True), change)
    option = "--set" if facts.is_raftlog else "--override"
    return Fix(
        f"{start_command(facts)} {option} advertised.listeners=NAME://HOST:PORT",
        f"if the address is wrong: restart broker {broker.node_id} with one that clients can reach",
    )


def check_voters(facts: Facts) -> Iterator[Finding]:
    """Report controllers that are missing or lag, and a quorum without a leader."""
    quorum = facts.quorum
    if quorum is None:
        return
    if quorum.leader < 0:
        yield _without_controller(facts, quorum)
        return
    missing = [voter for voter in quorum.voters if is_missing(voter)]
    spare = (len(quorum.voters) - 1) // 2 - len(missing)
    for voter in missing:
        if voter.node_id in facts.cut_off:  # It runs, and `check_cut_off` names its link.
            continue
        since = (
            "since the last election"
            if voter.silent_ms is None
            else f"for {duration_text(voter.silent_ms / 1000)}"
        )
        left = (
            "If one more fails, topics can't be changed and leaders can't be replaced."
            if spare <= 0
            else f"{spare} more may fail."
        )
        when = "if it will not come back"
        if voter.node_id in (facts.brokers or {}):
            when += (
                ", and no new node takes its id; `cluster replace --dir` is the alternative, "
                "and keeps its vote"
            )
        yield Finding(
            Level.PROBLEM,
            (
                f"controller {voter.node_id} is missing: "
                f"the active controller has not heard of it {since}"
            ),
            (
                f"{len(quorum.voters) - len(missing)} of {len(quorum.voters)} controllers "
                f"are left. {left}"
            ),
            (
                start_fix(facts, voter.node_id),
                Fix(shell_command("raftlog", "quorum", "remove-voter", voter.node_id), when),
            ),
            (f"controller {voter.node_id}",),
        )
    for voter in quorum.voters:
        if voter not in missing and (voter.behind_ms or 0) > BEHIND_MS_MAX:
            yield Finding(
                Level.WARNING,
                (
                    f"controller {voter.node_id} lags: it has not had all of the metadata log for "
                    f"{duration_text((voter.behind_ms or 0) / 1000)}"
                ),
                (
                    "It does not help to commit changes, and can't take over. "
                    "Its disk or its network is too slow."
                ),
                (Fix("raftlog quorum status", "shows whether it catches up"),),
                (f"controller {voter.node_id}",),
            )


def _without_controller(facts: Facts, quorum: Quorum) -> Finding:
    """Offer a recovery only if the majority is known not to run."""
    if quorum.running:
        count = len(quorum.running)
        return Finding(
            Level.PROBLEM,
            f"there is no active controller, although {listed(quorum.running, 'node')} "
            f"{verb(count, 'runs', 'run')}",
            f"Check the links between the controllers, and their disks. {WITHOUT_CONTROLLER}",
            (Fix("raftlog doctor DIR", "on their machines: shows what each of them misses"),),
            is_cause=True,
        )
    if quorum.unheard:
        unheard = listed(quorum.unheard, "node")
        return Finding(
            Level.PROBLEM,
            f"there is no active controller within reach: {unheard} can't be asked",
            MAY_WORK_ELSEWHERE,
            (
                Fix("raftlog doctor DIR", f"on the machines of {unheard}"),
                Fix(start_command(facts, of_machine=bool(facts.machines)), "if they do not run"),
            ),
            is_cause=True,
        )
    fixes = [
        Fix(
            start_command(facts, of_machine=bool(facts.machines)),
            "on the machines of the missing controllers",
        )
    ]
    if facts.is_raftlog:
        fixes.append(
            Fix(
                shell_command("raftlog", "quorum", "recover", "DIR"),
                "instead, if their disks are lost: on one that has its disk",
            )
        )
    meaning = f"No majority of the controllers works together. {WITHOUT_CONTROLLER}"
    return Finding(
        Level.PROBLEM, "there is no active controller", meaning, tuple(fixes), is_cause=True
    )


def check_voter_count(facts: Facts) -> Iterator[Finding]:
    """Report an even number of controllers, or a single controller in a large cluster."""
    count = 0 if facts.quorum is None else len(facts.quorum.voters)
    is_too_few = count == 1 and facts.machine_count(facts.brokers or ()) >= BROKERS_FOR_VOTERS
    is_even = count > 0 and count % 2 == 0
    if is_too_few or is_even:
        half = "one fails" if count == 2 else f"{count // 2} fail"
        meaning = (
            "If it fails"
            if count == 1
            else f"{count} controllers survive no more failures than {count - 1}. If {half}"
        )
        yield Finding(
            Level.WARNING,
            f"the cluster has {counted(count, 'controller')}",
            f"{meaning}, topics can't be changed and leaders can't be replaced.",
            (Fix("raftlog quorum add-voter NODE", "for a further controller"),),
        )
