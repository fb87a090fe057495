"""Requests about the brokers and controllers of a cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.ids import MACHINE_CONFIG_PREFIX
from raftlog.clients.admin.queries.quorum import describe_controllers
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import CLIENT_SOFTWARE, check

from .configs import BROKER, RESOURCE_TYPES, SOURCES, Resource, describe_configs

# Earlier versions of DescribeCluster leave out brokers that are down.
FENCED_BROKERS_VERSION: Final = 2


def registered_brokers(brokers: Brokers) -> list[Any]:
    """Return all registered brokers, from DescribeCluster.

    Clusters before Kafka 4.0 leave out fenced brokers.
    """

    def ask() -> list[Any]:
        if not brokers.client().supports(ApiKey.DESCRIBE_CLUSTER):  # Before Kafka 2.8.
            return [
                SimpleNamespace(
                    broker_id=each.node_id,
                    host=each.host,
                    port=each.port,
                    rack=each.rack,
                    is_fenced=False,
                )
                for each in brokers.metadata(()).brokers
            ]
        answer = brokers.ask(ApiKey.DESCRIBE_CLUSTER, {"include_fenced_brokers": True})
        check(answer.error_code, answer.error_message)
        return list(answer.brokers)

    return brokers.retry(ask)


def is_raftlog(brokers: Brokers) -> bool:
    """True if the cluster is raftlog. This needs no right. Raises ClientError.

    Apache Kafka supports much older metadata versions than any raftlog, and others have none.
    """
    from raftlog.node.core.metadata.records import METADATA_VERSION_FEATURE, METADATA_VERSION_MIN

    answer = brokers.retry(lambda: brokers.ask(ApiKey.API_VERSIONS, CLIENT_SOFTWARE))
    return any(
        feature.name == METADATA_VERSION_FEATURE and feature.min_version >= METADATA_VERSION_MIN
        for feature in answer.supported_features or ()
    )


def knows_fenced_brokers(brokers: Brokers) -> bool:
    """True if `registered_brokers` also has the brokers that are down."""
    return brokers.client().supports(ApiKey.DESCRIBE_CLUSTER, FENCED_BROKERS_VERSION)


def is_running(brokers: Brokers, node_id: int) -> bool:
    """True if a broker is registered and not fenced. Raises ClientError."""
    return any(
        broker.broker_id == node_id and not broker.is_fenced
        for broker in registered_brokers(brokers)
    )


def machines_of(
    brokers: Brokers, node_ids: Iterable[int], *, asked: Iterable[int] | None = None
) -> dict[int, str]:
    """Return the machine of each of these brokers that names one.

    Any broker can report the machines of all. `asked` are the brokers to ask, by default these.

    The result is empty for a user who may not read the configs of brokers. The controller still
    refuses two replicas on one machine.
    """
    names = {f"{MACHINE_CONFIG_PREFIX}{node_id}": node_id for node_id in node_ids}
    resource = {
        "resource_type": RESOURCE_TYPES[BROKER],
        "resource_name": "",
        "configuration_keys": list(names),
    }
    found: dict[int, str] = {}
    for node_id in names.values() if asked is None else asked:
        if node_id not in found and len(found) < len(names):
            with contextlib.suppress(ClientError):  # The broker may have just stopped.
                (result,) = brokers.ask(
                    ApiKey.DESCRIBE_CONFIGS, {"resources": [resource]}, node_id=node_id
                ).results
                found |= {
                    names[config.name]: config.value
                    for config in result.configs
                    if config.name in names
                }
    return found


def check_stopped(brokers: Brokers, node_id: int) -> None:
    """Raise ClientError if a broker that should be unregistered is running."""
    if is_running(brokers, node_id):
        raise ClientError(f"broker {node_id} is running and would register again: stop it first")


def unregister(brokers: Brokers, node_id: int) -> None:
    """Remove the registration of a broker. Raises ClientError."""
    answer = brokers.ask_controller(ApiKey.UNREGISTER_BROKER, {"broker_id": node_id})
    check(answer.error_code, answer.error_message)


def find_voters(brokers: Brokers) -> dict[int, str]:
    """Return the address of each voter of the metadata quorum. Raises ClientError."""
    found = brokers.retry(lambda: describe_controllers(brokers.client()))
    # Before Kafka 3.9, DescribeQuorum does not report the addresses.
    return found or configured_voters(brokers, brokers.node_ids()[0])


def bootstrap_controllers(brokers: Brokers, node_id: int) -> list[str]:
    """Return a broker's controller.quorum.bootstrap.servers. Raises ClientError."""
    servers = static_configs(brokers, node_id).get("controller.quorum.bootstrap.servers") or ""
    return servers.replace(",", " ").split()


def configured_voters(brokers: Brokers, node_id: int) -> dict[int, str]:
    """Return the addresses in a broker's controller.quorum.voters. Raises ClientError."""
    found = {}
    voters = static_configs(brokers, node_id).get("controller.quorum.voters") or ""
    for voter in voters.split(","):
        number, _, address = voter.strip().partition("@")
        if number.isdecimal():
            found[int(number)] = address
    return found


def static_configs(brokers: Brokers, node_id: int) -> dict[str, str | None]:
    """Return the settings in a broker's .properties file. Secrets are None. Raises ClientError."""
    found = {}
    for config in describe_configs(brokers, Resource(BROKER, str(node_id))):
        in_file = [each.value for each in config.synonyms if SOURCES.get(each.source) == "file"]
        if in_file or SOURCES.get(config.config_source) == "file":
            found[config.name] = None if config.is_sensitive else (in_file or [config.value])[0]
    return found
