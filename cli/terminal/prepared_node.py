"""Output of the commands that prepare a node: `quorum init`, `cluster add`, `cluster replace`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftlog.base.text.shell import shell_command

from .output import print_json, print_text, print_warning

if TYPE_CHECKING:
    from raftlog.ops.local.nodes.new_node import PreparedNode


def print_prepared(node: PreparedNode, *, as_json: bool) -> None:
    """Say where the node is, and what to do next."""
    from raftlog.ops.local.files.durability import describe_durability
    from raftlog.ops.local.files.machine_files import machine_directory, start_command
    from raftlog.ops.local.monitoring.prometheus import how_to_watch

    for warning in filter(None, (node.warning, node.archive_problem)):
        print_warning(warning)
    if as_json:
        print_json(
            {
                "cluster_id": node.cluster_id,
                "node_id": node.node_id,
                "config": str(node.config),
                "data": node.data_directory,
            }
        )
        return
    print_text(
        f"node {node.node_id} of cluster {node.cluster_id} is prepared in {node.config.parent}"
    )
    if node.is_durable:
        print_text(describe_durability(True))
    for note in filter(None, (*node.archive_notes, node.replication_note)):
        print_text(note)
    if node.further_ids:
        print_text(
            f"its machine has the brokers {', '.join(map(str, (node.node_id, *node.further_ids)))}"
        )
    if node.is_first and node.other_commands:
        _print_other_nodes(node)

    if node.further_ids:
        what = "them all"
    elif machine_directory(node.config):
        what = "or restart the service of its machine, which runs it,"
    else:
        what = "this node"
    print_text(f"start {what} with: {start_command(node.config, insecure=node.is_exposed)}")
    if node.awaits_vote:
        print_text(
            "when it runs, make it a voter with: "
            f"{shell_command('raftlog', 'quorum', 'add-voter', node.node_id)}"
        )
    if node.new_target is not None:
        print_text(
            f"if Prometheus watches the cluster, it needs the target {node.new_target}; "
            f"{node.prometheus_config} has all targets"
        )
    if node.lacks_targets:
        print_text(
            f"{node.prometheus_config} has only this node as a target: add the metrics.listener "
            "of each other node"
        )
    if node.is_exposed:
        print_text(
            "everybody who can reach it will have access; with --secure, only those with a login"
        )
    if node.is_first:
        print_text("" if node.protection is None else f"\n{node.protection.how_to_connect()}")
        print_text(how_to_watch(node.prometheus_config))


def _print_other_nodes(node: PreparedNode) -> None:
    commands = node.other_commands
    if node.protection is not None:
        print_text(
            f"copy the folder {node.protection.folder} to the directory of each other node "
            f"({', '.join(map(str, commands))})"
        )
    nodes = "node" if len(commands) == 1 else "nodes"
    racks = ", and add to each its own --rack" if "broker.rack" in node.unshared else ""
    print_text(f"prepare the other {nodes}, each on its machine{racks}:")
    for line in commands.values():
        print_text(f"  {line}")
    if settings := ", ".join(name for name in node.unshared if name != "broker.rack"):
        print_text(f"add to each its own value of these settings, with --set: {settings}")
