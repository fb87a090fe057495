"""Lets the replication of a small cluster follow its machines, although its files have factors.

Releases up to 0.8.0 wrote factors that nobody had chosen.
`node/core/controller/auto_replication.py` has the controller's side.
"""

from __future__ import annotations

from raftlog.base.ids import AUTO_REPLICATION, REPLICATION_MAX
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.configs import (
    BROKER,
    DEFAULT_SOURCE,
    SET,
    SOURCES,
    Change,
    Resource,
    alter_configs,
    describe_configs,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.ops.local.files.node_files import cluster_settings


def has_unchosen_replication(brokers: Brokers, *, machine_count: int) -> bool:
    """True if a cluster of one or two machines has the settings that our commands gave it.

    It is False if a broker does not know `auto.replication.factor`. Raises ClientError.
    """
    if machine_count >= REPLICATION_MAX:
        return False
    usual = [cluster_settings(count) for count in range(1, machine_count + 1)]
    for node_id in brokers.node_ids():
        resource = Resource(BROKER, str(node_id))
        configs = describe_configs(brokers, resource, [*usual[0], AUTO_REPLICATION])
        given = {
            each.name: each.value
            for each in configs
            if SOURCES.get(each.config_source) != DEFAULT_SOURCE
        }
        if given not in usual or all(each.name != AUTO_REPLICATION for each in configs):
            return False
    return True


def let_replication_grow(brokers: Brokers) -> str:
    """Turn `auto.replication.factor` on. Return a line for the user, also if that is refused."""
    everybody = Resource(BROKER, "")
    error = alter_configs(brokers, {everybody: [Change(AUTO_REPLICATION, SET, "1")]})[everybody]
    command = shell_command("raftlog", "configs", "set", "broker", "default", AUTO_REPLICATION)
    if error is not None:
        return f"replication does not grow with the cluster ({error}): run `{command}=1`"
    return (
        f"new topics get a replica on each machine, up to {REPLICATION_MAX}; "
        f"`{command}=0` returns to default.replication.factor"
    )
