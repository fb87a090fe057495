"""Decides which cluster owns an archive.

Ownership is a chain of numbered *links* below `raftlog/owners/`. Each link has a random *token*.
Invariant: a cluster owns the archive only if its metadata log has the token of the newest link.

A cluster adds a link in two steps:

1. It commits the token to its metadata log.
2. It writes the link with a conditional create, so each number has one winner.

A clone of the cluster's directories lacks the tokens of later links, so it can't pass for the
owner. Link 0 is never deleted. A location without link 0 is not an archive, whatever was written
there while a drive was not mounted.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.ids import CLAIM_CONFIG_PREFIX, REMOTE_METADATA_TOPIC, BrokerEpoch
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_BROKER, ConfigRecord

OWNERS: Final = "raftlog/owners/"
VERSION: Final = 1
FORMER_IDS_MAX: Final = 20
ALL_BROKERS: Final = (RESOURCE_BROKER, "")
NEW: Final = "new"  # The values of `archive.claim`.
TAKE: Final = "take"

RUN_TAKE: Final = "run `raftlog configs set broker default archive.claim=take`"
PREVIEW: Final = "With --validate-only, it only shows what it would give up"
RUN_NEW: Final = (
    "run `raftlog configs set broker default archive.claim=new`, "
    f"which gives up the records that are on no broker's disk. {PREVIEW}"
)
NOT_FOUND: Final = "is missing or empty. Mount its drive, or check archive.url"
MISSING: Final = f"{NOT_FOUND}. If it is lost for good, {RUN_NEW}"
UNCLAIMED: Final = (
    "is not claimed yet. If this lasts, "
    f"see the log of the broker that leads {REMOTE_METADATA_TOPIC}-0"
)

_KEY: Final = re.compile(re.escape(OWNERS) + "([0-9]{20})")
_TOKEN: Final = re.compile(
    re.escape(CLAIM_CONFIG_PREFIX) + r"([0-9]{1,19})\.([0-9]{1,19})\.([0-9a-f]+)=([0-9]{1,19})"
)


class Token(NamedTuple):
    """The proof that a cluster has made a link.

    The metadata log has it as a config of all brokers, which no broker applies or shows.
    """

    generation: int
    number: int
    chance: str  # A random nonce. The name is part of the stored format.

    @property
    def config_name(self) -> str:
        """The name of the token's config.

        Each token has its own name, so that a late request of a former archive coordinator can't
        overwrite a newer token.
        """
        return f"{CLAIM_CONFIG_PREFIX}{self.generation}.{self.number}.{self.chance}"


class Link(Struct, frozen=True, kw_only=True):
    """One claim of an archive, or one renewal."""

    number: int
    generation: int  # It begins at 1, and grows with each restore and each use of `archive.claim`.
    chance: str  # The nonce of its token.
    cluster_id: str
    # The clusters from which restores have taken the archive, the most recent one last.
    former_ids: tuple[str, ...] = ()
    # The links that `archive.claim=take` has made, in order. See `takes.py`.
    takes: tuple[Token, ...] = ()
    # In the link of a restore: the last link that a cluster has made. That cluster may take the
    # archive back.
    returns_to: Token | None = None
    written_ms: int
    # A running owner makes the next link within this time. 0: nobody needs to wait for it.
    period_ms: int = 0

    @property
    def token(self) -> Token:
        return Token(self.generation, self.number, self.chance)

    @property
    def taken_generation(self) -> int:
        """The generation of the last take. Older objects may have the records of a clone."""
        return self.takes[-1].generation if self.takes else 0

    @property
    def unused_ids(self) -> tuple[str, ...]:
        """The earlier restored clusters that have lost the archive before they could use it."""
        count = 0 if self.returns_to is None else self.number - self.returns_to.number - 1
        return self.former_ids[-count:] if count > 0 else ()

    @property
    def first_record(self) -> ConfigRecord:
        """The record that makes a new cluster the owner of this link."""
        return ConfigRecord(
            resource_type=RESOURCE_BROKER, resource_name="", name=self.token.config_name, value="0"
        )


def link_key(number: int) -> str:
    return f"{OWNERS}{number:020d}"


def link_number(key: str) -> int | None:
    match = _KEY.fullmatch(key)
    return None if match is None else int(match[1])


def tokens_of(image: MetadataImage) -> dict[Token, BrokerEpoch]:
    """Return the cluster's tokens, each with the highest broker epoch registered before it."""
    tokens = {}
    for name, value in image.configs.get(ALL_BROKERS, EMPTY).items():
        match = _TOKEN.fullmatch(f"{name}={value}")
        if match is not None:
            generation, number, nonce, broker_epoch = match.groups()
            tokens[Token(int(generation), int(number), nonce)] = int(broker_epoch)
    return tokens


def generation_of(tokens: Collection[Token]) -> int:
    return max((token.generation for token in tokens), default=1)


def has_claimed(tokens: Collection[Token]) -> bool:
    """Return True if the cluster has seen its link 0 in a store.

    Until then it has written nothing else there.
    """
    generation = generation_of(tokens)
    return any(token.number > 0 for token in tokens if token.generation == generation)


def may_take_back(owner: Link, tokens: Collection[Token], cluster_id: str) -> bool:
    """Return True if only restores have taken the archive from a cluster, and none has used it.

    All objects are then still as that cluster, or the restore that made it, has left them.
    """
    is_waiting = owner.cluster_id != cluster_id and cluster_id in owner.unused_ids
    return is_waiting or owner.returns_to in tokens


def refusal(owner: Link | None, tokens: Collection[Token], cluster_id: str) -> str | None:
    """Return why this cluster does not own the archive, or None if it does.

    The text continues a sentence whose subject is the archive.
    """
    if owner is None:
        return MISSING if has_claimed(tokens) else UNCLAIMED
    if owner.cluster_id != cluster_id:
        taken = f"was taken over by a restore, as cluster {owner.cluster_id}"
        if may_take_back(owner, tokens, cluster_id):
            return (
                f"{taken}, which has not used it yet. Move the clients there, "
                f"and stop this cluster. If the restore was a mistake, {RUN_TAKE}"
            )
        if cluster_id in owner.former_ids:
            return (
                f"{taken}, and can't be taken back any more. Move the clients there, "
                "and stop this cluster. "
                "If that cluster is gone, `raftlog restore` brings back what it has archived"
            )
        return (
            f"belongs to cluster {owner.cluster_id}. If this cluster was restored from it, "
            "set archive.read.only=true, or restore again "
            "without --read-only. Otherwise correct archive.url: "
            "each cluster needs a place of its own"
        )
    if owner.token in tokens:
        return None

    # The newest link has this cluster's id, but the cluster lacks its token.
    oldest = min(tokens, default=None)
    if oldest is not None and owner.generation < oldest.generation:
        return (
            "is from before this cluster's last archive.claim. Connect the later one, "
            "or keep both: see `raftlog docs free-archive-space`"
        )
    if oldest is not None and (owner.generation, owner.number) < (oldest.generation, oldest.number):
        return (
            "is older than the one that this cluster has used. Connect the right one, "
            f"or if that is lost, {RUN_TAKE}. {PREVIEW}"
        )
    return (
        "is used by a copy of this cluster's directories, "
        "and may have newer records than this cluster. "
        "If these directories are from a backup or a snapshot, stop this cluster, "
        "and use `raftlog restore`. "
        "If both copies run, stop one. "
        f"To keep this cluster and give up what only the other copy has archived, {RUN_TAKE}. "
        f"{PREVIEW}"
    )
