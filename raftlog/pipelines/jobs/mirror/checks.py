"""Finds the problems that a mirror would have, without changing either cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import (
    MIRROR_CONFIGS,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    SCHEMAS_TOPIC,
    GroupId,
    TopicName,
)
from raftlog.base.protocol.acls import Operation
from raftlog.clients.admin.queries.groups import BY_NAME_VERSION_MAX, NO_GENERATION
from raftlog.clients.admin.queries.rights import lacking_rights, missing_operations
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session

from .acls import AclCopier, rules_of
from .exclusions import check_exclusions
from .groups import read_groups
from .losses import Stop
from .options import MirrorOptions
from .positions import positions_topic
from .same_offsets import check_origin
from .source import (
    TAKES_LETTERS,
    SourceTopic,
    asking,
    cluster_id_of,
    describe_topics,
    topic_configs,
    values_of,
)
from .target_topics import existing_topics, refuse_itself
from .targets import why_new_offsets

SOURCE_RIGHTS: Final = (Operation.READ, Operation.DESCRIBE_CONFIGS)
# Create is missing here, because an ACL of the cluster can allow it, too.
TARGET_RIGHTS: Final = (
    Operation.READ,
    Operation.WRITE,
    Operation.ALTER,
    Operation.DESCRIBE_CONFIGS,
    Operation.ALTER_CONFIGS,
)


SHARED_TOPIC_RIGHTS: Final = (Operation.WRITE, Operation.DESCRIBE_CONFIGS)


def check_mirror(source: Session, target: Session, options: MirrorOptions) -> list[str]:
    """Return one line for each problem."""
    with Brokers(source) as source_brokers, Brokers(target) as target_brokers:
        return _Checks(source_brokers, target_brokers, options).run()


def no_match_text(options: MirrorOptions) -> str:
    patterns = ", ".join(options.patterns)
    return f"no topic of the source matches {patterns}, or the user may not describe it"


class _Checks:
    def __init__(self, source: Brokers, target: Brokers, options: MirrorOptions) -> None:
        self._source = source
        self._target = target
        self._options = options
        self._topics: list[SourceTopic] = []

    def run(self) -> list[str]:
        unreachable = _problems(
            lambda: _reach(self._source, "source"), lambda: _reach(self._target, "target")
        )
        if unreachable:
            return unreachable
        checks: list[Callable[[], Iterable[str]]] = [
            self._exclusions,
            self._source_topics,
            self._target_topics,
        ]
        if self._options.copies_groups:
            checks.append(self._groups)
        if self._options.copies_acls:
            checks += [self._source_acls, self._target_acls]
        if self._options.copies_schemas:
            checks.append(self._schemas)
        return _problems(*checks)

    def _exclusions(self) -> Iterable[str]:
        check_exclusions(self._source, self._target, self._options, lambda _note: None)
        return ()

    def _source_topics(self) -> Iterator[str]:
        with asking("source"):
            found = describe_topics(self._source, self._options.matches)
            lacking = lacking_rights(self._source, found, SOURCE_RIGHTS)
        if not found:
            yield no_match_text(self._options)
        yield from (f"source: {text}" for text in lacking.values())
        target_id = cluster_id_of(self._target)
        for name, topic in found.items():
            if isinstance(topic, ClientError):
                if name not in lacking:
                    yield f"source: {name}: {topic}"
            elif topic.mirrored_from is None or topic.mirrored_from.cluster_id != target_id:
                self._topics.append(topic)

    def _target_topics(self) -> Iterator[str]:
        options = self._options
        names = {options.target_name(topic.name): topic for topic in self._topics}
        with asking("target"):
            reason = why_new_offsets(self._target, options)
            if reason is not None and (options.copies_groups or options.follows_deletions):
                yield f"--groups and --deletions need the same offsets, but {reason}"
            rights = [*(SHARED_TOPIC_RIGHTS if options.into else TARGET_RIGHTS)]
            if options.follows_deletions:
                rights.append(Operation.DELETE)
            lacking = lacking_rights(self._target, names, rights)
            if reason is not None:
                positions = positions_topic(cluster_id_of(self._source))
                lacking |= lacking_rights(
                    self._target, [positions], (Operation.READ, Operation.WRITE)
                )
            yield from (f"target: {text}" for text in lacking.values())

            existing = {key.topic for key in self._target.leaders(names)}
            for name in sorted(names.keys() - existing):
                configs = {**names[name].configs, **options.topic_configs}
                if reason is None:
                    configs[MIRROR_SOURCE_CONFIG] = str(names[name].origin)
                else:
                    configs.pop(TAKES_LETTERS, None)
                yield from self._creation(name, names[name].partition_count, configs)
            if reason is None:
                yield from self._origins({name: names[name] for name in existing - lacking.keys()})

    def _creation(self, name: TopicName, count: int, configs: dict[str, str]) -> Iterator[str]:
        if error := create_if_missing(
            self._target, name, partitions=count, configs=configs, validate_only=True
        ):
            yield f"target: can't create {name}: {error}"

    def _origins(self, topics: dict[TopicName, SourceTopic]) -> Iterator[str]:
        targets = existing_topics(self._target, topics)
        for name, configs in topic_configs(self._target, topics, MIRROR_CONFIGS).items():
            if isinstance(configs, ClientError):
                yield f"target: {name}: {configs}"
                continue
            values = values_of(configs)
            try:
                refuse_itself(self._target, topics[name], targets[name])
                check_origin(topics[name], name, values)
                if stop := values.get(MIRROR_STOP_CONFIG):
                    yield f"target: {name} has stopped: {Stop.parse(stop)}"
            except ClientError as error:
                yield str(error)

    def _groups(self) -> Iterator[str]:
        partitions = {key for topic in self._topics for key in topic.partitions}
        with asking("source"):
            groups = read_groups(self._source, with_queues=True)
            for doubt in groups.doubts(self._source, partitions):
                yield f"source: {doubt if isinstance(doubt, str) else doubt.detail}"
        for name in sorted(groups.within(partitions)):
            with asking("target"):
                may_commit = _may_commit(self._target, name)
            if not may_commit:
                yield f"target: the user lacks Read on the group {name}"

    def _source_acls(self) -> Iterable[str]:
        AclCopier(self._source, self._target, self._options)  # It checks the options.
        with asking("source"):
            rules_of(self._source)
        return ()

    def _target_acls(self) -> Iterator[str]:
        with asking("target"):
            rules_of(self._target)
            if ApiKey.DESCRIBE_CLUSTER not in self._target.client().supported_versions():
                return
            request = {"include_cluster_authorized_operations": True}
            answer = self._target.ask(ApiKey.DESCRIBE_CLUSTER, request)
        if missing_operations(answer.cluster_authorized_operations, [Operation.ALTER]):
            yield "target: the user lacks Alter on the cluster, which --acls needs"

    def _schemas(self) -> Iterator[str]:
        from .schemas import SchemaCopier

        copier = SchemaCopier(self._source.session, self._target.session, self._options)
        with closing(copier):
            if copier.writes_to_topic:
                rights = (Operation.READ, Operation.WRITE)
                lacking = lacking_rights(self._target, [SCHEMAS_TOPIC], rights)
                yield from (f"target: {text}" for text in lacking.values())
                if not self._target.leaders([SCHEMAS_TOPIC]):
                    yield from self._creation(SCHEMAS_TOPIC, 1, {})
                if lacking:
                    return
            yield from copier.check([topic.name for topic in self._topics])


def _problems(*checks: Callable[[], Iterable[str]]) -> list[str]:
    """Run all checks, and return their problems. An error ends only the check that raised it."""
    found = []
    for check in checks:
        try:
            for text in check():
                found.append(text)  # noqa: PERF402
        except ClientError as error:
            found.append(str(error))
    return found


def _reach(brokers: Brokers, side: str) -> Iterable[str]:
    """Connect to each broker, because they may advertise addresses that this machine can't use."""
    with asking(side):
        for node_id in brokers.node_ids():
            brokers.client(node_id).supported_versions()
    return ()


def _may_commit(brokers: Brokers, group: GroupId) -> bool:
    """True if the user may commit offsets for the group.

    The test commit names a topic that can't exist, so it stores nothing. It goes to any broker,
    which checks the group's ACLs first. FindCoordinator would create `__consumer_offsets`.
    """
    partition = {"partition_index": 0, "committed_offset": 0, "committed_metadata": ""}
    request = {
        "group_id": group,
        "generation_id_or_member_epoch": NO_GENERATION,
        "member_id": "",
        "topics": [{"name": "", "partitions": [partition]}],
    }
    (topic,) = brokers.ask(ApiKey.OFFSET_COMMIT, request, version_max=BY_NAME_VERSION_MAX).topics
    return all(each.error_code != Code.GROUP_AUTHORIZATION_FAILED for each in topic.partitions)
