"""The filters of `consume`: by key, by a regular expression, or by the fields of a JSON value."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import tzinfo
from itertools import count
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.base.text.decoding import encode_argument
from raftlog.base.text.display import on_one_line, printable
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.clients.connection.errors import ClientError, InvalidArgument, as_invalid_argument
from raftlog.clients.records.text.record_types import Consumed, WithAlternative

from .conditions import Alternatives, parse_conditions
from .field_checks import FieldChecks

NOTES_MAX: Final = 20
# A pattern for characters that JSON writers do not escape. It needs no second search, which takes
# 15 times as long as the first.
NEVER_ESCAPED: Final = re.compile(r"(?:\(\?i\))?(?:[\w|:,@-]|\\[-.d])*+", re.ASCII)
BACKSLASH: Final = ord("\\")  # Searching bytes for a number is faster than for bytes.


def every_record(_record: Consumed) -> bool:
    """The filter without conditions. A reader recognises it, and saves the calls."""
    return True


def compile_filter(
    *,
    key: str | bytes | None,
    grep: str | None,
    where: Sequence[str] | None,
    note: Callable[[str], None] = lambda text: None,
    spell: Spelling = as_option,
    checks: FieldChecks | None = None,
    zone: tzinfo | None = None,
) -> Callable[[Consumed], bool]:
    """Return a function that is true for the records that meet all conditions.

    `note` gets the first records that are left out because their fields can't be read. `checks`
    learns whether the conditions can match. A time without a zone is in `zone`, or else local.

    This call raises InvalidArgument, and the returned function raises ClientError.
    """
    conditions: list[Callable[[Consumed], bool]] = []
    if key is not None:
        conditions.append(_in_any_form(_with_key(key)))
    if grep is not None:
        conditions.append(_in_any_form(_matching(grep, spell("grep"))))
    if where:
        with as_invalid_argument(spell("where")):
            required = [parse_conditions(text, zone=zone) for text in where]
        checks = checks or FieldChecks()
        checks.expect(
            field for alternatives in required for fields in alternatives for field in fields
        )
        return _having(required, _all_of(conditions), checks, note)
    return _all_of(conditions)


def _all_of(conditions: Sequence[Callable[[Consumed], bool]]) -> Callable[[Consumed], bool]:
    if not conditions:
        return every_record
    if len(conditions) == 1:
        return conditions[0]
    return lambda record: all(condition(record) for condition in conditions)


def _in_any_form(is_met: Callable[[Consumed], bool]) -> Callable[[Consumed], bool]:
    """Return a condition that also matches the alternative JSON of a record."""
    return lambda record: (
        is_met(record) or (isinstance(record, WithAlternative) and is_met(record.alternative()))
    )


def _with_key(key: str | bytes) -> Callable[[Consumed], bool]:
    """Return a condition for the key itself. A string also matches the keys that are shown as it.

    A terminal and the console show control characters and bytes that are not UTF-8 as escapes.
    """
    wanted = encode_argument(key) if isinstance(key, str) else key
    if isinstance(key, bytes) or BACKSLASH not in wanted:
        return lambda record: record.key == wanted

    def matches(record: Consumed) -> bool:
        # An escape is longer than what it stands for.
        if record.key is None or len(record.key) >= len(wanted):
            return record.key == wanted
        text = record.key.decode(errors="backslashreplace")
        return key in (printable(text), on_one_line(text))

    return matches


def _matching(grep: str, what: str) -> Callable[[Consumed], bool]:
    from raftlog.base.text.patterns import TooSlow, searcher

    try:
        is_in = searcher(encode_argument(grep))
    except ValueError as error:
        raise InvalidArgument(
            f"{what} {grep[:100]!r} is not a regular expression: {error}"
        ) from None

    may_be_escaped = NEVER_ESCAPED.fullmatch(grep) is None

    def matches(record: Consumed) -> bool:
        value = record.value
        if value is None:
            return False
        try:
            return is_in(value) or (
                may_be_escaped and BACKSLASH in value and any(map(is_in, _as_shown(value)))
            )
        except TooSlow as error:
            raise ClientError(f"{_place(record)}: {what}: {error}") from None

    return matches


def _as_shown(value: bytes) -> Iterator[bytes]:
    """Yield the other forms in which people see JSON with escapes: as JSON, and as its strings."""
    if not value.lstrip().startswith((b"{", b"[", b'"')):
        return
    shown = value
    with suppress(ValueError):
        shown = exact_json.with_fewest_escapes(value)
    if shown != value:
        yield shown
    if BACKSLASH in shown:
        yield exact_json.without_escapes(shown)


def _place(record: Consumed) -> str:
    return f"{record.topic}-{record.partition}, offset {record.offset}"


def _are_met(required: Sequence[Alternatives], documents: Sequence[Any]) -> bool:
    """This runs for each record, and loops take a third of the time of `any` and `all`."""
    for alternatives in required:
        for fields in alternatives:
            for field in fields:
                if not field.is_met_in(documents):
                    break
            else:
                break  # This alternative is met.
        else:
            return False
    return True


def _having(
    required: Sequence[Alternatives],
    is_wanted: Callable[[Consumed], bool],
    checks: FieldChecks,
    note: Callable[[str], None],
) -> Callable[[Consumed], bool]:
    """Return a function that is true for the wanted records whose fields meet the conditions."""
    notes = count()

    def has_fields(record: Consumed) -> bool:
        is_candidate = is_wanted(record)
        # A field also counts as seen in a record that another filter leaves out.
        if not (is_candidate or checks.unsettled):
            return False
        try:
            documents = _documents_of(record)
            if checks.unsettled:
                checks.compare(documents)
            return is_candidate and _are_met(required, documents)
        except RecursionError:
            if is_candidate and next(notes) < NOTES_MAX:
                note(
                    f"{_place(record)} is left out: "
                    "its JSON is nested too deeply to look at its fields"
                )
        except ValueError:
            # A value that is not JSON meets no condition. A tombstone says nothing about fields.
            if record.value is not None:
                checks.compare(())
        return False

    return has_fields


def _documents_of(record: Consumed) -> list[Any]:
    """Return the value in each of its JSON forms. Raises ValueError, RecursionError."""
    documents = [exact_json.loads(record.value or b"")]
    if isinstance(record, WithAlternative):
        documents.append(exact_json.loads(record.alternative().value or b""))
    return documents
