"""Decides whether a claim override, the operator's `archive.claim`, takes effect.

An override may give up records. So it must apply only to the situation that the operator saw, and
never stay set until another situation arises.

The archive coordinator removes each override from the configs before it reads the store. The
override takes effect only if the same coordinator found the same situation in its last read before
the override, and in its first read after it.
"""

from __future__ import annotations

import logging

from raftlog.base.config.archive import CLAIM_SETTING
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive.owners import ALL_BROKERS, Link, refusal, tokens_of
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataImage

logger = logging.getLogger(__name__)


def request_of(image: MetadataImage) -> str:
    """Return the value of `archive.claim` in the configs of all brokers, or "".

    A value in a broker's file is ignored, because the coordinator could not remove it.
    """
    request: str = image.configs.get(ALL_BROKERS, EMPTY).get(CLAIM_SETTING, "")
    return request.strip()


class ClaimOverrides:
    """Remembers what the archive coordinator has last found in the store.

    `ignored` says why the last override had no effect. It is cleared when the situation changes.
    """

    def __init__(self, metadata: MetadataFollower, cluster_id: str) -> None:
        self.ignored = ""
        self._metadata = metadata
        self._cluster_id = cluster_id
        # The situation at the last read, or None if an override was already set at that time.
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
