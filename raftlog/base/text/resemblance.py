"""Finds the topics or tables that a misspelt name or pattern may have been meant for."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Final

LIKENESS_MIN: Final = 0.75  # One wrong letter in a word of four.
LETTERS_MIN: Final = 3  # With fewer, the last part of a pattern says too little on its own.
WORD: Final = re.compile(r"(?:[^\W_]|[*?])+")
CHARACTER_SET: Final = re.compile(r"\[([^\]])[^\]]*\]")


def resembled(pattern: str, names: Iterable[str]) -> list[str]:
    """Return the names that a pattern may have been meant for, sorted.

    Each word of the pattern must be like a word of the name, or the parts after their last dots
    must be alike, as with a wrong schema. Whole names are not compared, because a long common
    prefix would make all of them alike. Case and separators do not count. A list such as `a,b`
    counts as its items, and a set such as `[sS]` as its first character.
    """
    plain = CHARACTER_SET.sub(lambda found: "?" if found[1] in "!^" else found[1], pattern)
    items = [(item, words) for item in re.split(r"[,;|\s]", plain) if (words := _words_in(item))]
    return sorted(
        name
        for name in names
        if any(
            _resembles(words, _words_in(name)) or _ends_alike(item, name) for item, words in items
        )
    )


def _ends_alike(item: str, name: str) -> bool:
    typed, word = ("".join(_words_in(text.rpartition(".")[2])) for text in (item, name))
    return len(typed.strip("*?")) >= LETTERS_MIN and _is_like(typed, word)


def _words_in(text: str) -> list[str]:
    return [word for word in WORD.findall(text.lower()) if word.strip("*?")]


def _resembles(typed: list[str], words: list[str]) -> bool:
    if fnmatchcase("".join(words), "".join(typed)):
        return True
    # A separator may be missing between two words.
    candidates = [*words, *map("".join, pairwise(words))]
    return all(any(_is_like(each, word) for word in candidates) for each in typed)


def _is_like(typed: str, word: str) -> bool:
    if fnmatchcase(word, typed):
        return True
    letters = typed.replace("*", "")
    # A wildcard stands for the rest of the word.
    starts = range(max(len(word) - len(letters), 0) + 1) if typed.startswith("*") else [0]
    length = len(letters) if typed.endswith("*") else len(word)
    return any(
        sorted(part) == sorted(letters)
        or SequenceMatcher(None, letters, part).ratio() >= LIKENESS_MIN
        for part in (word, *(word[start : start + length] for start in starts))
    )
