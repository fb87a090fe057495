"""Tab completion of topics, columns and common keywords in the shell of `raftlog sql`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftlog.clients.connection.errors import ClientError

from ..columns import OF_RECORD
from .text import quoted_name, tokens_of

WORD_BREAKS: Final = " \t\n,;()[]=<>+*/|:'"  # A quoted name may have dots and hyphens.
BEFORE_TOPIC: Final = ("from", "join", "describe", "summarize")
KEYWORDS: Final = (
    "select",
    "from",
    "where",
    "group",
    "order",
    "having",
    "limit",
    "join",
    "using",
    "distinct",
    "between",
    "interval",
    "describe",
    "summarize",
    "show",
    "tables",
)
PLAIN_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
RECENT_TOPICS_MAX: Final = 5


class Completer:
    """Completes the words of one shell session.

    `topics` and `columns` ask the cluster, and may raise ClientError. Their results are cached
    until the next statement.
    """

    def __init__(
        self, topics: Callable[[], Sequence[str]], columns: Callable[[str], Sequence[str]]
    ) -> None:
        self._ask_topics = topics
        self._ask_columns = columns
        self._topics: Sequence[str] | None = None
        self._columns: dict[str, Sequence[str]] = {}
        self._recent_statements: list[str] = []

    def note(self, statement: str) -> None:
        """Remember a statement, and forget the answers of the cluster.

        People type columns before `from`. So until a statement names a topic, the columns come from
        the topics of the recent statements.
        """
        self._recent_statements = [statement, *self._recent_statements][:RECENT_TOPICS_MAX]
        self._topics = None
        self._columns.clear()

    def matches(self, word: str, *, before: str, after: str) -> list[str]:
        """Return what may replace a word, between the other parts of its statement."""
        try:
            earlier = [token.text.lower() for token in tokens_of(before)]
            if earlier and earlier[-1] in BEFORE_TOPIC:
                return _starting_with(word, self._topic_names())
            table, dot, start = word.rpartition(".")
            named_topics = self._topics_in([f"{before} {after}"])
            topics = named_topics or self._topics_in(self._recent_statements)
            columns = [
                *OF_RECORD,
                *(column for topic in topics for column in self._columns_of(topic)),
            ]
            if dot:
                return [f"{table}.{column}" for column in _starting_with(start, columns)]
            keywords = [
                keyword.upper() if word.isupper() else keyword
                for keyword in KEYWORDS
                if keyword.startswith(word.lower())
            ]
            return _starting_with(word, [*columns, *self._topic_names()]) + keywords
        except ClientError:  # The statement will report it.
            return []

    def _topic_names(self) -> Sequence[str]:
        if self._topics is None:
            self._topics = self._ask_topics()
        return self._topics

    def _topics_in(self, statements: Iterable[str]) -> list[str]:
        by_name = {topic.lower(): topic for topic in self._topic_names()}
        words = (token.name.lower() for statement in statements for token in tokens_of(statement))
        topics = dict.fromkeys(by_name[word] for word in words if word in by_name)
        return list(topics)[:RECENT_TOPICS_MAX]

    def _columns_of(self, topic: str) -> Sequence[str]:
        if topic not in self._columns:
            self._columns[topic] = self._ask_columns(topic)
        return self._columns[topic]


def _starting_with(word: str, names: Iterable[str]) -> list[str]:
    """Return the names that begin with the word, in quotes if they need them or the word has one.

    Names with control characters are left out, because they are not safe to print.
    """
    start = word.removeprefix('"').lower()
    found = sorted(
        {name for name in names if name.lower().startswith(start) and name.isprintable()}
    )
    is_quoted = word.startswith('"') or not all(
        PLAIN_NAME.fullmatch(name) and name.lower() not in KEYWORDS for name in found
    )
    # The terminal inserts what all matches begin with, so they must all have quotes or none.
    if is_quoted and word:
        return list(map(quoted_name, found))
    return [name if PLAIN_NAME.fullmatch(name) else quoted_name(name) for name in found]
