"""Keeps new partitions away from a broker that is being decommissioned.

The cordon is a dynamic config, so it survives an interruption and a restart of the broker.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

from raftlog.base.ids import CORDON_OF_LEAVING
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..queries.configs import BROKER, DELETE, SET, Change, Resource, alter_configs, describe_configs

SETTING: Final = "cordoned.log.dirs"


def cordon(brokers: Brokers, node_id: int) -> None:
    """Cordon a running broker, unless the operator has cordoned some of its directories.

    Apache Kafka refuses this value. That is ignored.
    """
    with contextlib.suppress(ClientError):
        if _value(brokers, node_id) == "":
            alter_configs(
                brokers, {Resource(BROKER, str(node_id)): [Change(SETTING, SET, CORDON_OF_LEAVING)]}
            )


def leaving(brokers: Brokers, cordoned: Iterable[int]) -> set[int]:
    """Return the brokers that were cordoned by `cordon`, and not by the operator."""
    found = set()
    for node_id in cordoned:
        with contextlib.suppress(ClientError):
            if _value(brokers, node_id) == CORDON_OF_LEAVING:
                found.add(node_id)
    return found


def lift(brokers: Brokers, node_ids: Iterable[int]) -> None:
    """Undo `cordon`. Raises ClientError."""
    changes = {Resource(BROKER, str(node)): [Change(SETTING, DELETE, None)] for node in node_ids}
    for resource, problem in alter_configs(brokers, changes).items():
        if problem is not None:
            raise ClientError(f"{SETTING} of {resource}: {problem}")


def _value(brokers: Brokers, node_id: int) -> str | None:
    """Return a broker's value of the setting, or None if the broker does not know the setting."""
    configs = describe_configs(brokers, Resource(BROKER, str(node_id)), [SETTING])
    return next((str(config.value or "") for config in configs), None)
