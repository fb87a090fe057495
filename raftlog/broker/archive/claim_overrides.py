"""Decides whether the operator's request in `archive.claim` counts.

It may give up records, so it must never wait for another situation.

The keeper removes each request before it asks the store. The request counts only if the same keeper
finds the same in the store at its last look before the request, and at its first look after it.
"""

from __future__ import annotations

import logging

from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.config.archive import CLAIM_SETTING
from raftlog.core.archive.owners import ALL_BROKERS, Link, refusal, tokens_of
from raftlog.core.metadata.entities import EMPTY
from raftlog.core.metadata.image import MetadataImage
from raftlog.ids import REMOTE_METADATA_TOPIC

# Operators set its level by this name.
logger = logging.getLogger("raftlog.broker.tiering.requests")


def request_of(image: MetadataImage) -> str:
    """Return the operator's request.

    One in a broker's file does not count, because it would stay.
    """
    request: str = image.configs.get(ALL_BROKERS, EMPTY).get(CLAIM_SETTING, "")
    return request.strip()


class ClaimOverrides:
    """`ignored` says why the last request had no effect, until the keeper finds something else in
    the store.
    """

    def __init__(self, metadata: MetadataFollower, cluster_id: str) -> None:
        self.ignored = ""
        self._metadata = metadata
        self._cluster_id = cluster_id
        # What the last look has found, unless a request came before that.
        self._seen: tuple[object, ...] | None = None

    def forget(self) -> None:
        """Note that this broker does not know what the store has."""
        self._seen = None
        self.ignored = ""

    def note(self, found: Link | None) -> bool:
        """Note the newest link that the store has just shown.

        Return True if the situation is the same as before.
        """
        image = self._metadata.image
        partition = image.partition((REMOTE_METADATA_TOPIC, 0))
        situation = (
            partition and partition.leader_epoch,
            found and found.generation,
            refusal(found, tokens_of(image), self._cluster_id),
        )
        if situation == self._seen:
            return True
        self._seen = None if request_of(image) else situation
        self.ignored = ""
        return False

    def ignore(self, request: str, reason: str) -> None:
        self.ignored = f"{CLAIM_SETTING}={request} was removed without an effect: {reason}"
        logger.warning("%s", self.ignored)
