"""Chooses how a mirror writes to its target: at the same offsets if it can, or else at new ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.clients.admin.queries.cluster import is_raftlog
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.jobs.runtime.logged import LogOnly

from .options import MirrorOptions
from .same_offsets import SameOffsets
from .source import asking, cluster_id_of
from .target import NO_TOPIC_IDS, Target

TOPIC_IDS_VERSION: Final = 10  # Metadata has topic ids from this version on.


def open_target(
    target: Brokers, source: Brokers, options: MirrorOptions, say: Callable[[str], object]
) -> Target:
    """Return the target. Raises ClientError."""
    with asking("target"):
        reason = why_new_offsets(target, options)
    if reason is None:
        return SameOffsets(target.session, options, say, source=source)
    if options.copies_groups or options.follows_deletions:
        raise InvalidArgument(f"--groups and --deletions need the same offsets, but {reason}")

    from .new_offsets import NewOffsets

    say(LogOnly(f"the records get new offsets, because {reason}"))
    with asking("source"):
        source_id = cluster_id_of(source)
    return NewOffsets(target.session, options, say, source_id=source_id)


def why_new_offsets(target: Brokers, options: MirrorOptions) -> str | None:
    """Return why the target can't keep the offsets, or None if it can. Raises ClientError."""
    if not target.client().supports(ApiKey.METADATA, TOPIC_IDS_VERSION):
        raise ClientError(NO_TOPIC_IDS)
    if options.into is not None:
        return "--into merges topics"
    return None if is_raftlog(target) else "the target is not raftlog"
