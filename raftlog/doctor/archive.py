"""Asks the brokers for the state of the archive."""

from __future__ import annotations

from raftlog.admin.queries.configs import BROKER, Resource, describe_configs
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.protocol.archive_report import CONFIG_NAME, ArchiveReport


def archive_reports(brokers: Brokers) -> dict[int, ArchiveReport | None]:
    """Return the report of each broker that answers, or None if it has no archive. Raises ClientError."""
    found: dict[int, ArchiveReport | None] = {}
    for node in brokers.node_ids():
        texts = [config.value for config in describe_configs(brokers, Resource(BROKER, str(node)), [CONFIG_NAME]) if config.name == CONFIG_NAME]
        try:
            found[node] = ArchiveReport.parse(texts[0] or "") if texts else None
        except ValueError as error:
            raise ClientError(f"the report of broker {node} on the archive can't be read: {error}") from None
    return found
