"""Authorization: a user has the same rights to a subject as to its topic.

The cluster's ACLs decide, so the registry keeps none of its own.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from raftlog.base.protocol.acls import Operation
from raftlog.clients.registry import errors
from raftlog.clients.registry.contexts import DEFAULT_CONTEXT, context_of, is_context, topic_of
from raftlog.clients.registry.state import State, referred


class Right(enum.Enum):
    """An action on a subject: its words for error messages, and the ACL operations that allow it.

    One of the operations on the subject's topic is enough.
    """

    READ = "read", (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER_CONFIGS)
    WRITE = "register schemas of", (Operation.WRITE,)
    DELETE = "delete", (Operation.DELETE,)
    CONFIGURE = "change the settings of", (Operation.ALTER_CONFIGS,)


class Permissions:
    """The rights of the user of one request. Without `ask`, the user has all."""

    def __init__(
        self,
        ask: Callable[[Sequence[str]], Awaitable[Mapping[str, int]]] | None = None,
        *,
        own_topic: str = "",
    ) -> None:
        """`ask` returns the operations that the user may do, as a bit set for each topic.

        `own_topic` is the topic of the schemas.
        """
        self._ask = ask
        self._own_topic = own_topic
        self._operations: dict[str, int] = {}

    async def has(self, right: Right, subject: str) -> bool:
        return bool(await self._with_right(right, [subject]))

    async def require(
        self, state: State, right: Right, *subjects: str | None, is_scope: bool = False
    ) -> None:
        """Raise RegistryError unless the user has a right to all subjects.

        With `is_scope`, the subjects may be contexts. Every user may read the settings of a
        context. A change needs the right on the topic of the schemas.
        """
        if self._ask is None:
            return
        what, operations = right.value
        if is_scope and all(map(is_context, subjects)):
            if right is not Right.READ and not await self.has(right, self._own_topic):
                needed = f"the ACL {operations[0].name} on the topic {self._own_topic}"
                raise errors.RegistryError(
                    errors.FORBIDDEN,
                    f"{errors.MAY_NOT} change a context, or all subjects: that needs {needed}",
                )
            return
        names = {subject or "" for subject in subjects}
        if right is Right.READ:
            allowed = await self.readable(state, names)
        else:
            allowed = await self._with_right(right, names)
        for subject in sorted(names.difference(allowed)):
            raise errors.forbidden(what, subject, operations[0].name)

    async def readable(self, state: State, subjects: Iterable[str]) -> list[str]:
        """Return those of the subjects that the user may read.

        A subject is readable if the ACLs of its topic allow it, or if a readable subject refers to
        it.
        """
        names = list(subjects)
        if self._ask is None:
            return names
        found = set(await self._with_right(Right.READ, names))

        # Find the readable subjects that refer to the remaining ones. Then follow their references.
        users = _with_users(state, (name for name in names if name not in found))
        waiting = await self._with_right(Right.READ, users)
        found.update(waiting)
        while waiting:
            subject = waiting.pop()
            targets = (
                referred(subject, reference)
                for one in state.versions(subject, deleted=True)
                for reference in one.needs
            )
            needed = {name for name, _ in targets}
            waiting += (needed & users) - found
            found |= needed & users
        return [name for name in names if name in found]

    async def contexts(self, state: State) -> set[str]:
        """Return the contexts that the user may see."""
        if await self.has(Right.READ, self._own_topic):
            return set(state.contexts)
        inner = [
            subject
            for subject in state.subjects(deleted=True)
            if context_of(subject) != DEFAULT_CONTEXT
        ]
        return {DEFAULT_CONTEXT, *map(context_of, await self.readable(state, inner))}

    async def _with_right(self, right: Right, subjects: Iterable[str]) -> list[str]:
        """Return the subjects whose own topics grant a right. Each topic is asked about once."""
        if self._ask is None:
            return list(subjects)
        topics = {subject: topic_of(subject) or self._own_topic for subject in subjects}
        missing = sorted(set(topics.values()) - self._operations.keys())
        if missing:
            self._operations |= dict.fromkeys(missing, 0) | dict(await self._ask(missing))
        _, operations = right.value
        wanted = sum(1 << operation for operation in operations)
        return [subject for subject, topic in topics.items() if self._operations[topic] & wanted]


def _with_users(state: State, subjects: Iterable[str]) -> set[str]:
    """Return the subjects, and all subjects that refer to them directly or indirectly."""
    found = set(subjects)
    waiting = list(found)
    while waiting:
        subject = waiting.pop()
        users = {
            user.subject
            for one in state.versions(subject, deleted=True)
            for user in state.users(subject, one.version)
        } - found
        found |= users
        waiting += users
    return found
