"""JSON keeps its digits, however it is laid out."""

import json
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.text import exact_json
from raftlog.base.text.json_documents import documents_before_lines, numbered_lines

NUMBERS = (
    b'{"a": 10.00, "b": [12345678901234567.5, 1e400, -0.0], "c": 123456789012345678901234567890}'
)


def test_numbers_are_written_as_they_were_read():
    assert exact_json.dumps(exact_json.loads(NUMBERS)) == NUMBERS
    assert exact_json.dumps(exact_json.loads_strictly(NUMBERS)) == NUMBERS
    assert exact_json.text_of(exact_json.loads(b"1.50")) == "1.50"


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(),
        lambda each: st.lists(each) | st.dictionaries(st.text(), each),
    )
)
def test_other_json_is_the_same_as_with_the_standard_library(value):
    text = json.dumps(value)
    assert exact_json.loads(text) == value
    assert exact_json.dumps(value).decode() == json.dumps(value, ensure_ascii=False)
    assert exact_json.indented(text.encode()).decode() == json.dumps(
        value, ensure_ascii=False, indent=2
    )


def test_indented_json_has_all_that_the_record_has():
    assert exact_json.indented(rb'{"a":1.0,"a":2,"b":"\u00e9\ud83d\ude00\\u0041"}').decode() == (
        '{\n  "a": 1.0,\n  "a": 2,\n  "b": "é😀\\\\u0041"\n}'
    )
    for text in (b'{"a": NaN}', b"{", b"[" * 100_000):
        with pytest.raises((ValueError, RecursionError)):
            exact_json.indented(text)


def test_equal_json_has_one_canonical_text():
    same = [b'{"b": 1.50, "a": 0.0}', b'{"a":0e7,"b":15e-1}', b'{"a":0.00, "b":0.15E+1}']
    assert len({exact_json.canonical(text) for text in same}) == 1
    different = [
        b"12345678901234567.5",
        b"12345678901234568.0",
        b"-1.5",
        b"1.5",
        b"1",
        b"0.1",
        b"1e400",
        b"1e401",
        b'"1.5"',
    ]
    assert len({exact_json.canonical(text) for text in different}) == len(different)


@pytest.mark.parametrize(
    ("text", "documents"),
    [
        ('{"a":1}\n\n{"a":2}\n', [(1, '{"a":1}'), (3, '{"a":2}')]),
        ('[\n  {"a": 1.0},\n  {"a": 2}\n]\n', [(2, '{"a": 1.0}'), (3, '{"a": 2}')]),
        ('[{"a":1},{"a":2}]', [(1, '{"a":1}'), (1, '{"a":2}')]),
        (
            '{\n  "a": 1.0,\n "b": [1,\n{}]}\n{\n"a": 2}\n',
            [(1, '{"a": 1.0, "b": [1, {}]}'), (5, '{"a": 2}')],
        ),
        ('[\n{"a":"],{\\"}"}\n,\n{\n"b":[]\n}]\n', [(2, '{"a":"],{\\"}"}'), (4, '{"b": []}')]),
        ("[1, 2]\n[3]\n", [(1, "[1, 2]"), (2, "[3]")]),
        ('{user}\n{"a":1}\n', [(1, "{user}"), (2, '{"a":1}')]),
        ('{"a":\n1', [(1, '{"a": 1')]),
        ("[]", []),
        ("\n", []),
    ],
)
def test_the_documents_of_a_file(text, documents):
    numbered = numbered_lines(text.encode().splitlines(keepends=True))
    assert [
        (number, document.decode())
        for number, document in chain(documents_before_lines(numbered), numbered)
    ] == documents


@pytest.mark.parametrize("text", ["NaN", "-Infinity", "1e9999999", "1e99999999999999999999"])
def test_a_number_that_is_no_integer_stays_as_it_is(text: str) -> None:
    value = exact_json.loads(text)
    assert exact_json.whole(value) is value
