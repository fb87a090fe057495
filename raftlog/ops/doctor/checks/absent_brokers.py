"""PURE checks of nodes that run, although clients find no broker there."""

from __future__ import annotations

from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed, verb


def absent_broker(facts: Facts, node: int, *, start: str, partition_count: int) -> Finding | None:
    """Return why a node that is not down serves no clients, or None if it may be down.

    `start` is the command that starts a node.
    """
    if node in facts.mismatched:
        return _cannot_replicate(facts, node, start)
    if node in facts.unlisted and not facts.unlisted[node].is_fenced:
        return _lacks_client_listener(facts, node, start)
    if node in facts.voting:
        return _only_votes(facts, node, start, partition_count)
    return None


def _cannot_replicate(facts: Facts, node: int, start: str) -> Finding:
    report = facts.mismatched[node]
    return Finding(
        Level.PROBLEM,
        f"broker {node} can't replicate with the others: it has the "
        f"{listed(report.listeners, 'listener')}, and they have {listed(report.peer_listeners)}",
        "It stays fenced, so it leads no partition, and its replicas fall behind. Each broker "
        "needs the listener that the others have as inter.broker.listener.name. To rename that "
        "listener, add the new one to all brokers first.",
        (_restart(node, start, "give its listeners the names that the others have"),),
        (f"broker {node}",),
        is_cause=True,
    )


def _lacks_client_listener(facts: Facts, node: int, start: str) -> Finding:
    report = facts.unlisted[node]
    lacking = [name for name in report.peer_listeners if name not in report.listeners]
    return Finding(
        Level.PROBLEM,
        f"broker {node} runs, but lacks the {listed(lacking, 'listener')}",
        f"It has only {listed(report.listeners)}. Clients that connect like this one do not see "
        "it, and can't use the partitions that it leads.",
        (_restart(node, start, f"add {listed(lacking)} to its listeners"),),
        (f"broker {node}",),
        is_cause=True,
    )


def _only_votes(facts: Facts, node: int, start: str, partition_count: int) -> Finding:
    meaning = "It is starting, or its process.roles no longer has `broker`. Its log says which."
    if partition_count:
        meaning += (
            f" {counted(partition_count, 'partition')} {verb(partition_count, 'has', 'have')} "
            "one replica less."
        )
    partitions = facts.partitions or ()
    change = "set process.roles=broker,controller"
    # Only its broker can hand over the records that no other replica has.
    is_needed = any(each.leader < 0 and node in each.replicas for each in partitions)
    if is_needed:
        meaning += " It may have records that no other broker has, so it must be a broker again."
    fixes = [_restart(node, start, change if is_needed else f"if it should be a broker, {change}")]
    replicas_max = max((len(each.replicas) for each in partitions), default=0)
    if not is_needed and facts.machine_count(facts.live) >= replicas_max:
        if partition_count:
            command = shell_command("raftlog", "cluster", "decommission", node, "--only-empty")
            fixes.append(Fix(command, "if it should stay a controller: moves its replicas away"))
        command = shell_command("raftlog", "cluster", "unregister", node)
        fixes.append(Fix(command, "if it should stay a controller, once it has no replicas"))
    return Finding(
        Level.PROBLEM if partition_count else Level.WARNING,
        f"node {node} runs as a controller, but not as a broker",
        meaning,
        tuple(fixes),
        (f"broker {node}",),
    )


def _restart(node: int, start: str, change: str) -> Fix:
    return Fix(start, f"on the machine of node {node}: {change}, stop it, and start it again")
