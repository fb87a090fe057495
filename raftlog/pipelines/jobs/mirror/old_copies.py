"""Frees the name of a mirror topic whose source was deleted, and keeps its records.

They may be the only copy, and a topic can't be renamed. So the target mirrors the topic into
`_deleted.NAME.ID`, and only then deletes it. After an interruption, all steps can be repeated.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import GAPS_TOPIC_PREFIX, MIRROR_STOP_CONFIG, TopicName
from raftlog.base.protocol.acls import WILDCARD, Operation, ResourceType
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.topics import delete_topic_by_id
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.records.identity import Origin
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .acls import rules_of
from .losses import Reason, Stop
from .options import MirrorOptions
from .same_offsets import end_offsets
from .source import SourceTopic, describe_topics
from .target import Recreated, TargetTopic
from .target_topics import set_configs

PREFIX: Final = "_deleted."  # The pattern `*` does not match it.
NAME_CHARS_MAX: Final = 200
RETRY_S: Final = 60.0
FAIL_OVER: Final = "If the source has lost its data, fail over: `raftlog docs standby-site`"

# Runs a mirror from a cluster into itself. Raises ClientError.
type Copy = Callable[[Session, MirrorOptions], object]


def is_side_topic(name: TopicName, others: Collection[TopicName]) -> bool:
    """True for a topic that users delete when they have dealt with it, and that comes back."""
    has_bad_records = name.endswith("_errors") and name.removesuffix("_errors") in others
    return has_bad_records or name.startswith((GAPS_TOPIC_PREFIX, "dlq.", "retry."))


def refusals_if_emptied(
    target: Brokers, sources: Sequence[SourceTopic], options: MirrorOptions
) -> dict[TopicName, ClientError]:
    """Refuse the new topics of a source that has none of a standby's topics. Raises ClientError.

    Once mirrored, such a topic would pass for proof that the source has kept its data.
    """
    present = describe_topics(target, options.matches)
    copies = [each for each in present.values() if isinstance(each, SourceTopic)]
    origins = {move.origin for each in copies for move in each.moves}
    if any(source.continues(origin) for source in sources for origin in origins):
        return {}
    cluster_ids = {each.mirrored_from.cluster_id for each in copies if each.mirrored_from}
    return {
        source.name: PossibleLoss(
            f"{source.name}: it is new, and the source has none of the topics that were mirrored "
            f"before. {FAIL_OVER}. If they were deleted on purpose, mirror once without --groups"
        )
        for source in sources
        if source.cluster_id in cluster_ids and source.name not in present
        if options.target_name(source.name) == source.name
    }


def set_aside(
    target: Brokers, name: TopicName, origin: Origin, options: MirrorOptions, copy: Copy
) -> str:
    """Move the mirror of `origin` to another name, and return a note. Raises ClientError."""
    if lacking := lacking_rights(target, [name], [Operation.DELETE]):
        raise ClientError(lacking[name])
    old = _mirror_of(target, name, origin)
    kept = f"{PREFIX}{name[:NAME_CHARS_MAX]}.{old.topic_id.hex[:8]}"
    _require_protection(target, name, kept=kept)
    once = MirrorOptions(
        patterns=(name,), names={name: kept}, topic_configs=options.topic_configs, until_end=True
    )
    copy(target.session, once)
    ends = end_offsets(target, [name, kept])
    if ends[name] != ends[kept]:
        raise ClientError(f"{kept} does not have all its records yet")
    _mirror_of(target, name, origin)  # A failover may have promoted it meanwhile.
    delete_topic_by_id(target, old.topic_id)
    return f"the source has deleted {origin.topic}; the target now keeps its records in {kept}"


def _require_protection(target: Brokers, name: TopicName, *, kept: TopicName) -> None:
    """Raise ClientError if the new name would escape ACLs that keep readers from the old one."""
    try:
        rules = [each for each in rules_of(target) if each.resource_type == ResourceType.TOPIC]
    except InvalidArgument:  # The target has no authorizer.
        return
    except NotAuthorized:
        raise ClientError("the user lacks Describe on the cluster, to compare ACLs") from None
    old = [each for each in rules if each.covers(name)]
    new = [each for each in rules if each.covers(kept)]
    if old and not new:  # With allow.everyone.if.no.acl.found, everybody could read it.
        raise ClientError(f"{name} has ACLs, but {kept} has none; `raftlog acls allow` adds them")

    denials = {
        each
        for each in rules
        if not each.allows and each.operation in (Operation.READ, Operation.ALL)
    }
    denied = {(each.principal, each.host) for each in denials.intersection(new)}
    for rule in sorted(denials.intersection(old)):
        if denied.isdisjoint({(rule.principal, rule.host), (rule.principal, WILDCARD)}):
            raise ClientError(
                f"the ACL '{rule}' would not apply to {kept}; add it with `raftlog acls deny`"
            )


def _mirror_of(target: Brokers, name: TopicName, origin: Origin) -> SourceTopic:
    topic = describe_topics(target, lambda each: each == name).get(name)
    if not isinstance(topic, SourceTopic) or topic.mirrored_from != origin:
        raise ClientError(f"{name} is no longer the mirror of the deleted topic")
    return topic


@dataclass
class _Attempts:
    """The attempts to set one topic aside."""

    due_s: float = 0.0
    error: ClientError | None = None


class OldCopies:
    """Sets aside a standby's copies of recreated topics, one at a time and in the background."""

    def __init__(
        self, target: Session, options: MirrorOptions, copy: Copy, say: Callable[[str], object]
    ) -> None:
        self.has_news = False  # True if an attempt has ended. The next survey resets it.
        self._target = target
        self._options = options
        self._copy = copy
        self._say = say
        self._is_busy = False
        self._attempts: dict[Origin, _Attempts] = {}

    def replace(
        self, name: TopicName, found: Recreated, targets: Iterable[TargetTopic | ClientError]
    ) -> Recreated | None:
        """Return None while the old copy is being set aside, or else why the topic is refused.

        `targets` has the outcome of each topic of this mirror.
        """
        if not self._options.copies_groups:
            return found
        # A source that has lost its disks may keep its cluster id, and producers create its topics
        # again. The standby must then stay ready for a failover.
        if not any(isinstance(each, TargetTopic) and each.stop is None for each in targets):
            return Recreated(f"{found}. {FAIL_OVER}", found.origin)
        attempts = self._attempts.setdefault(found.origin, _Attempts())
        if not self._is_busy and attempts.due_s <= time.monotonic():
            self._is_busy = True
            arguments = (name, found.origin, attempts)
            threading.Thread(target=self._attempt, args=arguments, daemon=True).start()
        if attempts.error is None:
            return None
        return Recreated(
            f"{found}. Its old records could not be moved: {attempts.error}", found.origin
        )

    def _attempt(self, source: TopicName, origin: Origin, attempts: _Attempts) -> None:
        name = self._options.target_name(source)
        with Brokers(self._target) as target:
            try:
                if name != source:  # The readers of a centre expect its history under this name.
                    raise ClientError("the mirror has --as or --prefix")
                self._say(set_aside(target, name, origin, self._options, self._copy))
            except ClientError as error:
                _note_left_out(target, name, origin)
                attempts.error = error
            finally:
                attempts.due_s = time.monotonic() + RETRY_S
                self._is_busy = False
                self.has_news = True


def _note_left_out(target: Brokers, name: TopicName, origin: Origin) -> None:
    """Store a stop, so that `doctor` and a forced promotion say what the groups lack."""
    problem = (
        f"{origin.topic} was deleted and created again on the source. The groups follow without "
        "it, so after a failover, reset those whose programs write it"
    )
    with suppress(ClientError):  # The next attempt stores it.
        _mirror_of(target, name, origin)
        set_configs(target, name, {MIRROR_STOP_CONFIG: Stop(Reason.DIVERGED, 0, problem).encode()})
