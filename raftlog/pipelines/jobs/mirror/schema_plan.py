"""PURE. Decides under which subjects and versions the schemas of a source belong on the target.

A record can name any id of its registry: with a record name strategy, or because its bytes came
from another topic. So all subjects are copied.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.base.ids import TopicName
from raftlog.clients.registry.contexts import (
    DEFAULT_CONTEXT,
    PREFIX,
    context_of,
    qualified,
    topic_of,
    unqualified,
)
from raftlog.clients.registry.records import StoredSchema
from raftlog.clients.registry.state import Place, referred
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .options import MirrorOptions

ADVICE: Final = (
    "Mirror with --prefix and without --into, which gives the source's ids a context of their own, "
    "or choose an empty registry with --to-registry"
)


class Wanted(NamedTuple):
    """A version as the target should have it."""

    schema: StoredSchema
    source_subject: str
    is_foreign: bool  # Its subject is named after a topic that is not mirrored.


def wanted_versions(
    versions: Sequence[StoredSchema], topics: Iterable[TopicName], options: MirrorOptions
) -> list[Wanted]:
    """Return the source's versions with the target's names, each after those that it refers to."""
    names = {topic: options.target_name(topic) for topic in topics}
    # The prefix comes from the names, because a promotion knows only those.
    prefixes = {
        name.removesuffix(topic) if name.endswith(topic) and options.into is None else ""
        for topic, name in names.items()
    }
    referenced = {name for each in versions for name, _ in _needs(each)}
    found = []
    for prefix in sorted(prefixes):
        for schema in _in_order(versions):
            references = tuple(
                replace(each, subject=_in_site(each.subject, prefix))
                if each.subject.startswith(PREFIX)
                else each
                for each in schema.needs
            )
            own = schema.subject
            topic = topic_of(own)
            has_topic = topic != unqualified(own)
            subjects = [_renamed(own, names.get(topic, prefix + topic)) if has_topic else own]
            # References are part of a schema, so the subjects that they name must stay.
            if own in referenced and own not in subjects:
                subjects.append(own)
            for subject in subjects:
                placed = replace(schema, subject=_in_site(subject, prefix), references=references)
                found.append(Wanted(placed, own, has_topic and topic not in names))
    return found


def _renamed(subject: str, topic: TopicName) -> str:
    _, _, part = subject.rpartition("-")
    return qualified(context_of(subject), f"{topic}-{part}")


def _in_site(subject: str, prefix: str) -> str:
    """Move a subject into the context of a prefix: `site1.` has the context `.site1`."""
    if not prefix:
        return subject
    site = prefix.strip("._-") or "mirror"
    inner = context_of(subject).removesuffix(DEFAULT_CONTEXT)
    return qualified(f".{site}{inner}", unqualified(subject))


def context_for(topic: TopicName, *, target_name: TopicName) -> str:
    """Return the context into which `--schemas` copies the default context for this topic."""
    prefix = target_name.removesuffix(topic) if target_name.endswith(topic) else ""
    return context_of(_in_site(topic, prefix))


def _needs(schema: StoredSchema) -> list[Place]:
    return [referred(schema.subject, each) for each in schema.needs]


def _in_order(versions: Sequence[StoredSchema]) -> Iterator[StoredSchema]:
    waiting = {(each.subject, each.version): each for each in versions}
    while waiting:
        ready = [place for place, each in waiting.items() if not waiting.keys() & _needs(each)]
        # The target will refuse references that form a circle.
        for place in sorted(ready or waiting):
            yield waiting.pop(place)


def check_ids(
    wanted: Iterable[StoredSchema],
    present: Iterable[StoredSchema],
    is_same: Callable[[StoredSchema, StoredSchema], bool],
) -> None:
    """Raise Obstacle if an id means another schema on the target."""
    by_id = {(context_of(each.subject), each.id): each for each in present}
    for schema in wanted:
        other = by_id.get((context_of(schema.subject), schema.id))
        if other is not None and not is_same(schema, other):
            raise Obstacle(
                f"the schema id {schema.id} of {schema.subject} means another schema on the "
                f"target, in {other.subject}, so consumers would misread records. {ADVICE}"
            )


def differences(
    wanted: Sequence[StoredSchema], present: Iterable[StoredSchema]
) -> tuple[list[StoredSchema], list[StoredSchema]]:
    """Return the versions to import, and then those to delete softly. Raises Obstacle.

    Nothing is overwritten, because older records may name it. A version whose number is taken gets
    the next free one. That happens after the source has deleted a subject permanently.
    """
    subjects: Mapping[str, dict[int, StoredSchema]] = defaultdict(dict)
    for each in present:
        subjects[each.subject][each.version] = each
    referenced = {place for each in wanted for place in _needs(each)}
    living = {(each.subject, each.id) for each in wanted if not each.deleted}

    imports = []
    deletions = {}
    for schema in wanted:
        versions = subjects[schema.subject]
        number = schema.version
        if number in versions and versions[number].id != schema.id:
            if (schema.subject, number) in referenced:
                raise Obstacle(
                    f"version {number} of {schema.subject} is another schema on the target, and "
                    f"schemas of the source refer to it. {ADVICE}"
                )
            same = [each.version for each in versions.values() if each.id == schema.id]
            number = max(same, default=max(versions) + 1)
        if number not in versions:
            versions[number] = replace(schema, version=number, deleted=False)
            imports.append(versions[number])
        is_shared = number != schema.version and (schema.subject, schema.id) in living
        if schema.deleted and not versions[number].deleted and not is_shared:
            deletions[schema.subject, number] = versions[number]
    # A version can be deleted only after those that refer to it.
    return imports, list(reversed(deletions.values()))
