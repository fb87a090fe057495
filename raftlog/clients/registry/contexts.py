"""PURE. Subject names and contexts. A context is a namespace with its own subjects and ids.

`:.shop:orders-value` is the subject `orders-value` in the context `.shop`. A "scope" is anything
that can have settings: a subject, or a whole context such as `:.shop:`.
"""

from __future__ import annotations

from typing import Final

DEFAULT_CONTEXT: Final = "."
ALL_CONTEXTS: Final = ":*:"  # The subject prefix that matches every context.
PREFIX: Final = ":."
GLOBAL: Final = ":.__GLOBAL:"  # This context has no subjects. Its settings apply to all contexts.
NAME_CHARS_MAX: Final = 255  # The longest topic name plus "-value".
RESERVED: Final = ("__GLOBAL", "__EMPTY")
# The suffixes of the subjects that serializers create for a topic.
ENDS: Final = ("-value", "-key")


def context_of(subject: str | None) -> str:
    """Return the context of a subject, or of the name of a context."""
    if subject is None or not subject.startswith(PREFIX):
        return DEFAULT_CONTEXT
    return subject[1:].partition(":")[0] or DEFAULT_CONTEXT


def qualified(context: str, subject: str) -> str:
    """Prefix a subject with a context, unless it already has one."""
    if context == DEFAULT_CONTEXT or subject.startswith(PREFIX):
        return subject
    return f":{context}:{subject}"


def without_default_context(subject: str) -> str | None:
    """Remove the prefix of the default context. Return None for the default context itself."""
    prefix = f":{DEFAULT_CONTEXT}:"
    return (subject[len(prefix) :] if subject.startswith(prefix) else subject) or None


def with_trailing_colon(scope: str) -> str:
    """Return the name of a context with its last colon, which clients may leave out.

    A subject stays as it is.
    """
    return f"{scope}:" if scope.startswith(PREFIX) and ":" not in scope[1:] else scope


def unqualified(subject: str) -> str:
    """Return the subject without its context."""
    if not subject.startswith(PREFIX):
        return subject
    _, _, name = subject[1:].partition(":")
    return name


def is_context(scope: str | None) -> bool:
    """True if a name means a whole context. None is the default context."""
    return scope is None or not unqualified(scope)


def is_valid(subject: str) -> bool:
    return (
        subject.isprintable()
        and unqualified(subject) not in RESERVED
        and max(len(context_of(subject)), len(unqualified(subject))) <= NAME_CHARS_MAX
    )


def has_prefix(subject: str, prefix: str) -> bool:
    """True if the subject is in the context of the prefix, and begins with it."""
    if prefix.startswith(ALL_CONTEXTS):
        return unqualified(subject).startswith(prefix.removeprefix(ALL_CONTEXTS))
    return subject.startswith(prefix) and context_of(subject) == context_of(prefix)


def topic_of(subject: str) -> str:
    """Return the topic whose ACLs apply to a subject.

    That is the subject's own name if it does not end in "-value" or "-key".
    """
    name = unqualified(subject)
    for end in ENDS:
        if name.endswith(end) and name != end:
            return name.removesuffix(end)
    return name


def scopes(subject: str | None) -> tuple[str | None, ...]:
    """Return the scopes whose settings apply to a subject, the innermost first.

    For subjects of other contexts, the default context (None) is the last fallback.
    """
    context = context_of(subject)
    outer = (None, GLOBAL) if context == DEFAULT_CONTEXT else (f":{context}:", GLOBAL, None)
    return tuple(dict.fromkeys((subject, *outer)))
