"""PURE checks of the nodes: whether they run, can be reached, and agree with each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.base.protocol.history import Why
from raftlog.base.text.addresses import is_loopback
from raftlog.base.text.display import counted, duration_text
from raftlog.base.text.shell import KAFKA_START, shell_command

from ..facts import Broker, Facts, Quorum, Voter
from ..findings import Finding, Fix, Level, listed, verb
from .absent_brokers import absent_broker

# Voters ask the active controller for new records at least twice a second.
SILENT_MS_MAX: Final = 5_000
HEARD_MS: Final = 1_500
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
STANDS_STILL: Final = (
    "Its port accepts connections, so its process runs, unless a proxy is in between. "
    "The process is paused or overloaded, or it waits for a disk."
)
MAY_RUN: Final = (
    "From here it can't be known whether it runs: its machine may be off, or the network may be "
    "cut. Look at the machine before you start or replace the node."
)
# These faults keep a node from storing metadata, so it also drops out as a controller.
STOPPING_FAULTS: Final = (Why.HUNG_DISK, Why.FULL_DISK, Why.STALE_METADATA)


def is_stopped(host: str, reason: str) -> bool:
    """True if the error of a connection proves that a node does not run.

    A refusal from another machine proves nothing, because a firewall may have sent it.
    """
    return _is_refusal(reason) and is_loopback(host)


def _is_refusal(reason: str) -> bool:
    return "connection refused" in reason.lower() or "actively refused" in reason  # Windows.


def seems_down(facts: Facts, node: int) -> bool:
    """True if nothing suggests that a node runs. Only then may the doctor offer to start it."""
    broker = (facts.brokers or {}).get(node)
    if node in facts.voting or node in facts.mismatched:
        return False
    if node in facts.unlisted:
        return facts.unlisted[node].is_fenced
    if broker is None:
        return True
    if broker.runs_fenced or broker.is_listening or _is_heard(facts, broker):
        return False
    # A fenced broker without an error was not asked, or another node has its address.
    return broker.is_fenced if broker.silence is None else _is_refusal(broker.silence)


def _is_heard(facts: Facts, broker: Broker) -> bool:
    """True if the active controller gets the heartbeats of a broker."""
    if broker.is_fenced or facts.quorum is None or facts.quorum.leader < 0:
        return False
    # A node that has just failed is not fenced yet, but its controller has already fallen silent.
    return not any(
        voter.node_id == broker.node_id and (voter.silent_ms or 0) > HEARD_MS
        for voter in facts.quorum.voters
    )


def _is_silent(facts: Facts, node: int) -> bool:
    """True for a fenced broker that does not answer, but may be running."""
    broker = (facts.brokers or {}).get(node)
    if broker is None or not broker.is_fenced or broker.runs_fenced:
        return False
    return not seems_down(facts, node)


def lost_vote(facts: Facts, node: int) -> list[str]:
    """Return a sentence if the node is a missing voter, for the finding that names the cause."""
    voters = () if facts.quorum is None else facts.quorum.voters
    if not any(voter.node_id == node and is_missing(voter) for voter in voters):
        return []
    left = sum(not is_missing(voter) for voter in voters)
    return [f"It does not vote, so {left} of {len(voters)} controllers are left."]


def is_missing(voter: Voter) -> bool:
    return voter.silent_ms is None or voter.silent_ms > SILENT_MS_MAX


def start_fix(facts: Facts, node: int) -> Fix:
    if node in facts.machines:
        effect = (
            f"starts all brokers of the machine {facts.machines[node]}; "
            "stop those that run first. If it has a container, start that instead"
        )
        return Fix(start_command(facts, of_machine=True), effect)
    effect = f"starts it again, on the machine of node {node}; if it has a pod, read its log first"
    return Fix(start_command(facts), effect)


def start_or_look(facts: Facts, node: int) -> Fix:
    """Return the command that starts a node, or one that shows more if the node may be running."""
    if seems_down(facts, node):
        return start_fix(facts, node)
    return look_at_process(facts, node)


def look_at_process(facts: Facts, node: int) -> Fix:
    program = "raftlog" if facts.is_raftlog else "kafka"
    return Fix(
        shell_command("pgrep", "-af", program),
        f"on the machine of node {node}: shows whether its process runs",
    )


def start_command(facts: Facts, *, of_machine: bool = False) -> str:
    if not facts.is_raftlog:
        return shell_command(KAFKA_START, "FILE")
    return shell_command("raftlog", "start", "-c", "DIR" if of_machine else "FILE")


def check_brokers(facts: Facts) -> Iterator[Finding]:
    """Report brokers that are down, including unregistered ones that still have replicas."""
    brokers = facts.brokers or {}
    replicas = Counter(node for partition in facts.partitions or () for node in partition.replicas)
    most = max((len(partition.replicas) for partition in facts.partitions or ()), default=0)
    for node in sorted({*brokers, *replicas, *facts.unlisted} - facts.live - facts.cut_off):
        if node in facts.faulty(Why.HUNG_DISK):  # `check_hung_disks` names the cause.
            continue
        start = start_command(facts, of_machine=node in facts.machines)
        if absent := absent_broker(facts, node, start=start, partition_count=replicas[node]):
            yield absent
            continue
        if _is_silent(facts, node):
            yield _silent_broker(facts, brokers[node], partition_count=replicas[node])
            continue
        if node in brokers and brokers[node].runs_fenced:
            yield Finding(
                Level.PROBLEM if replicas[node] else Level.WARNING,
                f"{brokers[node]} runs, but is fenced",
                "It leads no partition. It is starting or stopping, or its heartbeats have not "
                "reached the active controller. Its log has the reason.",
                (Fix("raftlog cluster describe", "shows whether it is back"),),
                (f"broker {node}",),
            )
            continue
        name = brokers.get(node, f"broker {node}")
        count = replicas[node]
        if not count:
            yield Finding(
                Level.WARNING,
                f"{name} is down, and has no partitions",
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
            f"{name} is down"
            if node in brokers or node in facts.unlisted
            else f"broker {node} has replicas, but is not registered",
            (
                f"{counted(count, 'partition')} {'has' if count == 1 else 'have'} one replica "
                "less until it is back."
            ),
            (start_fix(facts, node), replace),
            (f"broker {node}",),
        )


def _silent_broker(facts: Facts, broker: Broker, *, partition_count: int) -> Finding:
    if broker.is_listening:
        text = f"{broker} runs, but is fenced and does not answer"
        meaning = f"{STANDS_STILL} It returns by itself when it continues."
    else:
        text = f"{broker} answers neither this machine nor the active controller"
        meaning = f"{MAY_RUN} If the machine is lost, see `raftlog docs add-remove-brokers`."
    if partition_count:
        meaning += (
            f" {counted(partition_count, 'partition')} {verb(partition_count, 'has', 'have')} "
            "one replica less until it is back."
        )
    return Finding(
        Level.PROBLEM if partition_count else Level.WARNING,
        text,
        " ".join([meaning, *lost_vote(facts, broker.node_id)]),
        (look_at_process(facts, broker.node_id),),
        (f"broker {broker.node_id}",),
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

    if broker.silence is None or broker.node_id in facts.faulty(Why.HUNG_DISK):
        return None
    if _is_heard(facts, broker):
        return _blocked_way(facts, broker)

    kept = ""
    if facts.quorum is not None and facts.quorum.leader < 0:
        kept = (
            "Without an active controller it still counts as running, "
            "and keeps the partitions that it leads."
        )
    if seems_down(facts, broker.node_id):
        text = f"{broker} is down, or can't be reached: {broker.silence}"
        meaning = kept or "Clients on this machine can't use the partitions that it leads."
    else:
        text = f"{broker} does not answer: {broker.silence}"
        meaning = f"{STANDS_STILL if broker.is_listening else MAY_RUN} {kept}".rstrip()
    return _broker_problem(broker, text, meaning, start_or_look(facts, broker.node_id))


def _blocked_way(facts: Facts, broker: Broker) -> Finding:
    """Describe a broker that the active controller hears, although this machine can't reach it."""
    others = [
        node
        for node, report in sorted((facts.health or {}).items())
        if broker.node_id in report.unreachable_leaders
    ]
    if others:
        extent = f". {listed(others, 'Broker')} can't reach it either."
    else:
        extent = ", and only the way from here is blocked. No other broker takes over for that."
    meaning = (
        f"The active controller hears it, so it runs{extent} "
        "Clients on this machine can't use the partitions that it leads. Check the firewall and "
        "the routes. If the address is wrong, correct its advertised.listeners and restart it."
    )
    if not facts.is_raftlog:
        meaning += " Apache Kafka needs about 9 s to notice a broker that has just failed."
    return _broker_problem(
        broker,
        f"{broker} can't be reached from this machine: {broker.silence}",
        meaning,
        Fix(
            shell_command("nc", "-vz", broker.host, broker.port),
            "here and on its own machine: shows from where the port is open",
        ),
    )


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
    stopped = facts.faulty(*STOPPING_FAULTS)
    for voter in missing:
        if voter.node_id in facts.cut_off | stopped or _is_silent(facts, voter.node_id):
            continue  # Another check names the cause.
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
        fixes: tuple[Fix, ...] = (Fix("raftlog quorum status", "shows whether it is back"),)
        if seems_down(facts, voter.node_id):
            remove = Fix(shell_command("raftlog", "quorum", "remove-voter", voter.node_id), when)
            fixes = (start_fix(facts, voter.node_id), remove)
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
            fixes,
            (f"controller {voter.node_id}",),
        )
    for voter in quorum.voters:
        if voter.node_id in stopped:
            continue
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
        listening = {node for node, broker in (facts.brokers or {}).items() if broker.is_listening}
        start = Fix(start_command(facts, of_machine=bool(facts.machines)), "if they do not run")
        return Finding(
            Level.PROBLEM,
            f"there is no active controller within reach: {unheard} can't be asked",
            MAY_WORK_ELSEWHERE,
            (
                Fix("raftlog doctor DIR", f"on the machines of {unheard}"),
                *(() if listening.issuperset(quorum.unheard) else (start,)),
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
