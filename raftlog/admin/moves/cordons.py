"""Keeps new partitions away from a broker that is being decommissioned, also after an interruption
and after its next start.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.ids import CORDON_OF_LEAVING

from ..queries.configs import BROKER, DELETE, SET, Change, Resource, alter_configs, describe_configs

SETTING: Final = "cordoned.log.dirs"


def cordon(brokers: Brokers, node_id: int) -> None:
    """Cordon a broker that runs, unless the operator has cordoned some of it.

    Apache Kafka refuses this value, which is no error.
    """
    with contextlib.suppress(ClientError):
        if _value(brokers, node_id) == "":
            alter_configs(
                brokers, {Resource(BROKER, str(node_id)): [Change(SETTING, SET, CORDON_OF_LEAVING)]}
            )


def leaving(brokers: Brokers, cordoned: Iterable[int]) -> set[int]:
    """The brokers that `cordon` has cordoned."""
    found = set()
    for node_id in cordoned:
        with contextlib.suppress(ClientError):
            found |= {node_id} if _value(brokers, node_id) == CORDON_OF_LEAVING else set()
    return found


def lift(brokers: Brokers, node_ids: Iterable[int]) -> None:
    """Undo `cordon`. Raises ClientError."""
    for resource, problem in alter_configs(
        brokers, {Resource(BROKER, str(node)): [Change(SETTING, DELETE, None)] for node in node_ids}
    ).items():
        if problem is not None:
            raise ClientError(f"{SETTING} of {resource}: {problem}")


def _value(brokers: Brokers, node_id: int) -> str | None:
    """None if the broker does not know the setting."""
    configs = describe_configs(brokers, Resource(BROKER, str(node_id)), [SETTING])
    return next((str(config.value or "") for config in configs), None)
