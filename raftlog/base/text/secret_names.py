"""Finds the value after a name such as `password`, whatever the punctuation between them.

In doubt, the value is taken to be longer. The time is linear in the length of the text: each
pattern either looks at a few characters, or at characters that then belong to a value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import zip_longest
from typing import Final


class Kind(Enum):
    """What the value of a name may be."""

    PHRASE = auto()  # It may have spaces, also without quotes.
    TOKEN = auto()
    LIST = auto()  # A plural. It is more often the name of a topic, or a word in a sentence.
    RECORD_KEY = auto()  # `key` alone is usually no secret.


NAME_CHARS_MAX: Final = 100  # Only the end of a longer name counts.
# The patterns for names match lower-case words with `_` before and after each. The first one wins.
_KINDS: Final = {
    # These only say where or how a secret is used.
    r"_(file|path|dir|location|url|uri|endpoint|name|field|column|separator|prefix|type|ttl|ms"
    r"|seconds|count|length|error|exception|py)_$": None,
    r"(password|secret|token|credential|[a-z]_key)s_$": Kind.LIST,
    r"(passw(or)?d|passphrase|secret(_key)?|_pass|_pw|(?<!_old)pwd|_authorization|_cookies?)_$"
    r"|(db|admin|user|root|bind|store|key|require|smtp|mail)(pass|pw)_$": Kind.PHRASE,
    r"passw(or)?d|passphrase|passcode|secret(?!ar)|token(?!i[sz])|credential|_(pass|pwd?)_"
    r"|_(auth|creds|jwt|pin|sig|signature|bearer|otp|j?sessionid)_$": Kind.TOKEN,
    r"(^|_(primary|foreign|unique|partition|sort|record|raw|cache))_keys?_": Kind.RECORD_KEY,
    r"(_|api|access|account|app|auth|priv(ate)?|master|signing|ssh|license|encryption"
    r"|subscription)key_": Kind.TOKEN,
}
_NAME: Final = (
    r"(?:(?i:api|access|account|private|secret|signing|encryption|license) (?=(?i:key)))?"
    r"\w(?:[\w.-]*\w)?"
)
_QUOTE: Final = (
    r"""(?:\\{0,15}["'`]|[“”„‘’«»]|&quot;|&apos;|&\#x?[0-9]{2};|%2[27]|\\u002[27]|\\u201[89cd])"""  # noqa: RUF001
)
_CLOSING_QUOTES: Final = {"“": "”", "„": "“", "‘": "’", "«": "»"}  # noqa: RUF001
_ESCAPED_CLOSING_QUOTES: Final = {r"\u201c": r"\u201d", r"\u2018": r"\u2019"}
# What is between a name and its value. Without a `sign`, the name may be a word in a sentence.
_GAP: Final = rf"""(?x)
    (?P<closed> {_QUOTE}?+ ) [\])]?+
    (?:
        # As in `name="password" value="…"`, and in `password: str = "…"`.
        (?: [\s,]{{1,40}}+ {_QUOTE}? (?i:value) {_QUOTE}? | :\ \w{{1,20}}(?=\ =\ ) )?
        (?: [ \t] | \\{{1,4}}t ){{0,80}}+
        (?P<sign> => | := | -> | ==(?=\ ) | [=:>] | %3[ADad] )
        (?: \s | \\{{1,4}}[nrt] ){{0,80}}+
    |
        (?P<marks> [ \t]{{0,80}}+ (?: (?!{_QUOTE}|\$\{{|\*\*\*|--\w) [^\w\s] ){{0,3}}+ )
        \s{{0,80}}+ (?: (?:is|was) :? \ )?
    )
    (?P<quote> (?:[bru](?=["'\\]))? (?P<opening> {_QUOTE} ) )?
"""
_END: Final = r"""[\s,;)}\]<>&]|[./](?![\w/])|\\+[nr]|\Z"""  # What may follow a value.
_HIDDEN: Final = rf"(?:\*\*\*|\$\{{\w{{1,100}}\}})(?:{_QUOTE}|@|:(?!\S)|{_END})"
# A word of a sentence, an option, a small number, or the next field.
_ORDINARY: Final = (
    r"(?:[A-Z]?[a-z]{1,20}(?:['-][a-z]{1,20})?|[A-Z]{1,12}|--[a-z-]{1,40}|[0-9]{1,3})"
    r"[^\w\s]{0,4}(?:\s|\Z)|[a-z_.]{1,40}=[^\s=]"
)
# A message about a table such as `password_resets` has a sentence after the colon.
_SENTENCE: Final = r"(?<=: )(?:[Tt]he|this|an?|its?|no|can't|column|partition|compaction) "
_WORDS: Final = r"(?<=: )[a-z]{2,20} [a-z]{2}"  # After a plural, any words are a sentence.
# As in `API key provided: sk-1a2b3c4d`. Only a mix of letters and digits counts there.
_WORDS_BEFORE_VALUE: Final = (
    r"""(?: ['"]?[\w.@-]{1,40}+['"]?){1,4}: ['"]?"""
    r"(?=[\w+/=-]{0,80}?[A-Za-z]{2})(?=[\w+/=-]{0,80}?[0-9])(?=[\w+/=-]{8})"
)
_LIKE_A_TOKEN: Final = r"(?![a-z_.]{1,80}+(?![\w+/=-]))[\w+/=.-]{8}"
# A phrase continues to the end of its line, of the string that it is in, or of its field.
_FURTHER_WORDS: Final = (
    r"""(?:(?<![;"'`])(?<!["'`][,\])}])[ \t]++(?!--\w|[\w.-]{1,40}+=[^\s=])\S++)*+"""
)
_IN_BRACKETS: Final = r""""(?:\\.|[^"\\])*+"?|'(?:\\.|[^'\\])*+'?|([(\[{])|([)\]}])"""


@lru_cache(maxsize=4096)
def kind_of(name: str) -> Kind | None:
    """Return None unless the name suggests a secret. It may be in any case style."""
    if not re.search(
        r"(?i)pass|pw|secret|token|key|cred|auth|cookie|sig|jwt|pin|bearer|otp|sessionid", name
    ):
        return None
    spellings = (re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name), re.findall(r"[A-Za-z]+", name))
    for pattern, kind in _KINDS.items():
        if any(re.search(pattern, f"_{'_'.join(words).lower()}_") for words in spellings):
            return kind
    return None


def secret_spans(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each value after a secret-looking name. They never overlap."""
    names = [(name, kind) for name in re.finditer(_NAME, text) if (kind := _kind_at(name))]
    hidden_end = 0
    for (name, kind), following in zip_longest(names, names[1:]):
        # Skip the names inside a hidden value, except the last one: its value may be longer.
        if following and following[0].end() <= hidden_end:
            continue
        start, end = _value_after(name, kind)
        if end > max(start, hidden_end):
            yield max(start, hidden_end), end
            hidden_end = end


def _kind_at(name: re.Match[str]) -> Kind | None:
    word = name[0][-NAME_CHARS_MAX:]
    # The first letter may belong to an escaped line break.
    is_after_backslash = name.string.endswith("\\", 0, name.start())
    return kind_of(word) or (kind_of(word[1:]) if is_after_backslash else None)


def _value_after(name: re.Match[str], kind: Kind) -> tuple[int, int]:
    """Return the start and the end of the value. They are equal if nothing must be hidden."""
    text = name.string
    gap = re.compile(_GAP).match(text, name.end())
    assert gap is not None  # All its parts are optional.
    start = gap.end()
    is_option = text.endswith("-", 0, name.start())
    is_pair = gap["closed"] and gap["opening"] and "," in (gap["marks"] or "")
    if start == name.end() or _is_at(_HIDDEN, text, start):
        return start, start
    if kind is Kind.RECORD_KEY:
        is_secret = (gap["sign"] or is_pair) and _is_at(_LIKE_A_TOKEN, text, start)
    elif gap["sign"] or is_pair:
        sentence = f"{_SENTENCE}|{_WORDS}" if kind is Kind.LIST else _SENTENCE
        is_secret = kind is Kind.PHRASE or not _is_at(sentence, text, start)
    elif name[0] == "AUTHORIZATION":  # In SQL, the name of a role follows.
        is_secret = False
    elif is_option and (gap["opening"] or not (gap["closed"] or gap["marks"].strip())):
        is_secret = not text.startswith("--", start)
    else:
        # Our own advice has commands in backticks.
        is_quoted = gap["opening"] not in (None, "`")
        is_odd = not (gap["opening"] or _is_at(rf"{_ORDINARY}|\W", text, start))
        is_secret = kind is not Kind.LIST and (is_quoted or is_odd)
    if not is_secret:
        later = re.compile(_WORDS_BEFORE_VALUE).match(text, name.end())
        if later and kind in (Kind.PHRASE, Kind.TOKEN):
            return later.end(), _end_of_bare(text, later.end(), is_phrase=False)
        return start, start
    if gap["opening"]:
        return start, _end_of_quoted(text, start, gap["opening"])
    is_phrase = kind is Kind.PHRASE and bool(gap["sign"])
    return start, _end_of_bare(text, start, is_phrase=is_phrase)


def _is_at(pattern: str, text: str, start: int) -> bool:
    return bool(re.compile(pattern).match(text, start))


def _end_of_quoted(text: str, start: int, opening: str) -> int:
    """A quote within the value may be escaped, doubled or neither. So what follows it decides."""
    quote = re.escape((_CLOSING_QUOTES | _ESCAPED_CLOSING_QUOTES).get(opening, opening))
    closing = rf"{quote}(?:(?!{quote}){_QUOTE})?(?:{_END})"
    if _is_at(rf"{quote}(?:[,;)}}\]\s]|\Z)", text, start):
        return start
    found = re.compile(rf"(?<!\\)(?<!{quote}){closing}").search(text, start)
    return found.start() if found else len(text)


def _end_of_bare(text: str, start: int, *, is_phrase: bool) -> int:
    end = start
    # A list, a dict, ODBC's braces, or a call such as `Secret('a b')`.
    if _is_at(r"\w{0,40}+[(\[{]", text, start):
        end = _end_of_brackets(text, start)
    words = re.compile(r"\S*+" + _FURTHER_WORDS * is_phrase).match(text, end)
    assert words is not None
    # Punctuation at the end belongs to the message.
    return end + len(words[0].rstrip("'\"`)]},;"))


def _end_of_brackets(text: str, start: int) -> int:
    depth = 0
    for found in re.compile(_IN_BRACKETS, re.DOTALL).finditer(text, start):
        depth += bool(found[1]) - bool(found[2])
        if not depth:
            return found.end()
    return len(text)
