"""PURE.

Contexts: registries within the registry. The subject `:.shop:orders-value` is the subject
`orders-value` of the context `.shop`.
"""

from __future__ import annotations

from typing import Final

DEFAULT_CONTEXT: Final = "."
ALL_CONTEXTS: Final = ":*:"  # As the prefix of a subject.
PREFIX: Final = ":."
GLOBAL: Final = ":.__GLOBAL:"  # Has no subjects, but settings for all contexts.
NAME_CHARS_MAX: Final = 255  # The longest name of a topic, and "-value".
RESERVED: Final = ("__GLOBAL", "__EMPTY")
# The suffixes of the subjects that serializers create for a topic.
ENDS: Final = ("-value", "-key")


def context_of(subject: str | None) -> str:
    """Return the context of a subject, or of the name of a context."""
    if subject is None or not subject.startswith(PREFIX):
        return DEFAULT_CONTEXT
    return subject[1:].partition(":")[0] or DEFAULT_CONTEXT


def qualified(context: str, subject: str) -> str:
    """Return the subject with its context. A subject that names one keeps it."""
    return (
        subject
        if context == DEFAULT_CONTEXT or subject.startswith(PREFIX)
        else f":{context}:{subject}"
    )


def normal(subject: str) -> str | None:
    """Return the subject without the name of the default context, None for this context itself."""
    prefix = f":{DEFAULT_CONTEXT}:"
    return (subject[len(prefix) :] if subject.startswith(prefix) else subject) or None


def closed(scope: str) -> str:
    """Return the name of a context with its last colon, which clients may leave out.

    A subject stays as it is.
    """
    return f"{scope}:" if scope.startswith(PREFIX) and ":" not in scope[1:] else scope


def unqualified(subject: str) -> str:
    """Return the subject without its context."""
    return subject[1:].partition(":")[2] if subject.startswith(PREFIX) else subject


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
    """Return the topic whose ACLs count for a subject.

    If the subject is not named after a topic, that is its own name.
    """
    name = unqualified(subject)
    return next(
        (name.removesuffix(end) for end in ENDS if name.endswith(end) and name != end), name
    )


def scopes(subject: str | None) -> tuple[str | None, ...]:
    """Return where the settings of a subject are looked for, in this order.

    The default context, None, counts for the others at last.
    """
    context = context_of(subject)
    outer = (None, GLOBAL) if context == DEFAULT_CONTEXT else (f":{context}:", GLOBAL, None)
    return tuple(dict.fromkeys((subject, *outer)))
