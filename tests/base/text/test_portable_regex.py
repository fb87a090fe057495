"""The engine for installations without google-re2 gives RE2's results."""

from __future__ import annotations

import random

import pytest

from raftlog.base.text import linear_regex
from raftlog.base.text.linear_regex import name_matcher
from raftlog.base.text.portable_regex import compile_portable
from tests.seeds import SEED

PIECES = r"""
a b A k é 1 _ - . ^ $ | | ( ( ) ) ) (?: (?i) (?i: (?-i: (?s) (?m) (?U) (?= (?x) [ [ [^ ] ] ] * + ? *? {2} {1,} {0,2} {2,1} {,2} {01} { } && ~~ -- #
\d \D \w \W \s \S \b \B \A \z \Z \. \- \] \\ \n \1 \101 \0 \x61 \x{e9} \e \Q \E \Q.*\E \pL \p{Lu} \PL \p{^Greek} [:alpha:] [:^digit:] [:no:] a-z \<
""".split()  # noqa: E501, SIM905
CHARACTERS = "aaabbAkK\u212aé1٣_-. \n\v]{}&~#*<"


@pytest.mark.random
def test_both_engines_accept_and_match_the_same() -> None:
    rng = random.Random(SEED)
    matched = 0
    for _ in range(6000):
        source = "".join(rng.choices(PIECES, k=rng.randint(0, 6)))
        try:
            expected = name_matcher(source)
        except ValueError:
            with pytest.raises(ValueError):
                compile_portable(source)
                pytest.fail(source)
            continue
        try:
            found = compile_portable(source)
        except ValueError as error:
            assert "too large" in str(error), source
            assert "(?i" in source, source
            continue
        names = ["".join(rng.choices(CHARACTERS, k=rng.randint(0, 3))) for _ in range(30)]
        assert list(filter(found, names)) == list(filter(expected, names)), source
        matched += any(map(found, names))
    assert matched > 500


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("orders-(", r"missing closing \)"),
        ("(?=x)", "unsupported Perl syntax"),
        ("a++", "nested repetition"),
        (r"\p{Nothing}", "unknown Unicode class"),
        ("((a{1000}){1000}){1000}", "too large"),
        (r"\pL{1000}", "too large"),
        ("(?:" + "[ab]*" * 13 + "){1000}", "too large"),
        ("(?i)" + "[\0-\U0010ffff]" * 800, "too large"),
        ("(?i)" + r"[\W]" * 800, "too large"),
        ("(" * 2000 + ")" * 2000, "too deeply"),
    ],
    ids=lambda value: ascii(value[:20]),
)
def test_an_expression_is_refused_with_the_reason(source: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        compile_portable(source)


@pytest.mark.parametrize(
    "source",
    [
        "|".join(f"topic-{number}" for number in range(400)),
        r"[\w.-]{1,249}",
        ".{0,1000}",
        "(" * 40 + "topic-7" + ")*x?|y" * 40,
    ],
    ids=len,
)
def test_large_expressions_for_names_are_accepted(source: str) -> None:
    assert compile_portable(source)("topic-7")


def test_no_expression_backtracks_without_re2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linear_regex, "re2", None)
    assert not name_matcher("(a+)+b")("a" * 249)
