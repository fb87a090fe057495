"""PURE: turns the body of a request into all of its records, or into one refusal."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Final

from raftlog.base.text.decoding import encode_argument
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.text.record_types import Headers, Record

from . import cloud_events, envelopes, forms
from .any_values import check_is_text, event_data_in, values_in
from .json_cursor import VALUE_WORK, NotJson
from .objects import are_plain_objects, check_objects, objects_in
from .options import BODY_BYTES_MAX
from .refusals import Refusal, bad_body, too_large
from .request import Request, Steps
from .signatures import Verifier
from .unpacking import NotUtf8, Reserve, unlimited, unpacked
from .values import SMALL_BYTES, check_sizes, common_json_values, key_in

RECORDS_PER_STEP: Final = 1000
FIELDS_AFTER_VALUE: Final = Record(None, None, [])[2:]
# Programs, curl and browsers send JSON with these types.
COMMON_CONTENT_TYPES: Final = frozenset(
    {
        "application/json",
        "application/json; charset=utf-8",
        "application/x-ndjson",
        "application/x-www-form-urlencoded",
        "text/plain;charset=UTF-8",
    }
)
HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
SECRET_HEADER: Final = re.compile(
    r"authorization|authentication|auth$|cookie|token|secret|passw|credential|jwt"
    r"|(api|access|auth|license)[-_]?key"
)
TOKEN_IN_URL: Final = re.compile(r"(?<=token=)[^&#\s]+")  # Proxies copy the URL into headers.


class Splitter:
    """The rules of one server for bodies, keys and headers."""

    def __init__(
        self,
        *,
        key_field: str | None = None,
        kept_headers: Sequence[str] = (),
        verifier: Verifier | None = None,
        has_only_objects: bool = False,
    ) -> None:
        """Raises InvalidArgument."""
        for name in kept_headers:
            _check_kept_header(name, is_signed=verifier is not None)
        names = [*kept_headers, *(verifier.kept_headers if verifier else ())]
        self._kept_headers = list(dict.fromkeys(name.lower() for name in names))
        self._key_field = key_field
        self._verifier = verifier
        self._has_only_objects = has_only_objects
        self._has_options = key_field is not None or verifier is not None or bool(names)

    def is_envelope(self, request: Request) -> bool:
        """True if the sender expects the answer of Confluent's REST Proxy."""
        return request.media_type.startswith(envelopes.FAMILY) and not self._is_verbatim(request)

    def common_records(self, request: Request, body: bytes) -> list[Record] | None:
        """Return what `records` would for small and plain JSON, or else None.

        The generators of `records` would add a tenth to the CPU time of such a request.
        """
        headers = request.headers
        if self._has_options or request.query or "content-encoding" in headers:
            return None
        if headers.get("content-type") not in COMMON_CONTENT_TYPES:
            return None
        if cloud_events.VERSION_HEADER in headers:
            return None
        values = common_json_values(body, is_strict=self._has_only_objects)
        if not (values and body.isascii()):  # Other text needs the check for valid UTF-8.
            return None
        if self._has_only_objects and not are_plain_objects(body, values):
            return None
        return _plain_records(values)

    def records(
        self,
        request: Request,
        body: bytes,
        *,
        reserve: Reserve = unlimited,
        record_bytes_max: float = math.inf,
    ) -> Steps[list[Record]]:
        """Split the result of `verified`. An empty array has no records.

        Raises Refusal. LargeRecord only saves work: a record that is returned may be too large.
        """
        if request.query.get("split") not in (None, "none", "lines"):
            raise bad_body("?split= must be none or lines; without it, JSON is split")
        if not (body or self._is_event_data(request)):
            raise bad_body("the body is empty; send the record's value as the body")
        try:
            records = yield from self._split(request, body, reserve, record_bytes_max)
        except NotJson as error:
            check_is_text(request, body)
            problem = f"the body is labelled as JSON, but is {error}; correct it"
            if not self._has_only_objects:
                problem += ", or add ?split=none to store it as it is"
            raise bad_body(problem) from None
        except UnicodeError as error:
            raise _wrong_charset(request, body, error) from None
        kept = self._headers_of(request)
        if cloud_events.is_event(request) and not self.is_envelope(request):
            is_converted = len(records) != 1 or (records[0].value or b"") != body
            attributes = cloud_events.headers_of(request, is_converted=is_converted)
            kept += [each for each in attributes if each[0] not in dict(kept)]
        if self._key_field is not None or kept or "key" in request.query:
            yield from self._add_keys_and_headers(request, records, kept, reserve)
        return records

    def verified(
        self, request: Request, body: bytes, *, now_s: float, reserve: Reserve = unlimited
    ) -> Steps[bytes]:
        """Unpack a body, and check its signature if the input has one. Raises Refusal."""
        body = yield from unpacked(request, body, reserve)
        if self._verifier is not None:
            yield from self._verifier.check(request, body, now_s=now_s)
        return body

    def with_advice(self, request: Request, refusal: Refusal) -> Refusal:
        """Name ?split=lines if a CloudEvent's JSON lines were refused as one record."""
        is_splittable = request.says_lines and not self._is_verbatim(request)
        if refusal.status not in (400, 413) or not (is_splittable and self._is_event_data(request)):
            return refusal
        advice = "the data of a CloudEvent is one record, unless you add ?split=lines"
        return Refusal(refusal.status, refusal.reason, f"{refusal}; {advice}")

    def _is_verbatim(self, request: Request) -> bool:
        return self._verifier is not None or request.query.get("split") == "none"

    def _is_event_data(self, request: Request) -> bool:
        """True if the body is the data of one CloudEvent, and nothing asks to split it."""
        return cloud_events.is_binary(request) and request.query.get("split") != "lines"

    def _split(
        self, request: Request, body: bytes, reserve: Reserve, record_bytes_max: float
    ) -> Steps[list[Record]]:
        if self.is_envelope(request):
            enveloped = yield from envelopes.records_in(request, body, reserve, record_bytes_max)
            if self._has_only_objects:
                yield from check_objects(record.value for record in enveloped)
            return enveloped
        is_verbatim = self._is_verbatim(request)
        is_event_data = self._is_event_data(request)
        if not (body or self._has_only_objects):
            return [Record(None, None, [])]  # The Kafka binding's form of an event without data.
        if self._has_only_objects:
            is_single = is_verbatim or is_event_data
            values = yield from objects_in(
                request, body, reserve, record_bytes_max, is_single=is_single
            )
        elif is_verbatim:
            values = [body]
        elif is_event_data:
            values = yield from event_data_in(request, body, reserve, record_bytes_max)
        else:
            values = yield from values_in(request, body, reserve, record_bytes_max)
        check_sizes(values, record_bytes_max)  # Looking for a key would parse them.
        records: list[Record] = []
        for start in range(0, len(values), RECORDS_PER_STEP):
            if start:
                yield
            part = values[start : start + RECORDS_PER_STEP]
            records += _plain_records(part)
        return records

    def _add_keys_and_headers(
        self, request: Request, records: list[Record], kept: Headers, reserve: Reserve
    ) -> Steps[None]:
        query_key = encode_argument(request.query.get("key", "")) or None
        added_bytes = len(query_key or b"")
        added_bytes += sum(len(name) + len(value or b"") for name, value in kept)
        if added_bytes * len(records) > BODY_BYTES_MAX:
            raise too_large(
                f"?key= and the kept headers add more than {BODY_BYTES_MAX >> 20} MiB "
                "to the records; send smaller batches"
            )
        reserve(added_bytes * len(records))

        work = 0  # Since the last pause, in bytes.
        for index, record in enumerate(records):
            value = record.value or b""
            key = query_key if record.key is None else record.key
            if key is None and self._key_field is not None:
                key = yield from _required_key(value, self._key_field, index + 1)
            headers = record.headers + kept if record.headers else kept
            records[index] = Record(key, record.value, headers, record.partition)
            work += len(value) + VALUE_WORK
            if work >= SMALL_BYTES:
                work = 0
                yield

    def _headers_of(self, request: Request) -> Headers:
        return [
            (name, TOKEN_IN_URL.sub("hidden", request.headers[name]).encode("latin-1"))
            for name in self._kept_headers
            if name in request.headers
        ]


def _plain_records(values: list[bytes]) -> list[Record]:
    """Return records without keys and headers, in half the time of Record's own constructor."""
    new = tuple.__new__
    return [new(Record, (None, value) + FIELDS_AFTER_VALUE) for value in values]  # noqa: RUF005


def _wrong_charset(request: Request, body: bytes, error: UnicodeError) -> Refusal:
    place = f"line {error.line_number}" if isinstance(error, NotUtf8) else "the body"
    label = forms.FORM_TYPE if forms.is_form(request, body) else "application/json"
    return bad_body(
        f"{place} is not valid in its charset, which is UTF-8 by default; name the right one, "
        f"as in `Content-Type: {label}; charset=iso-8859-1`"
    )


def _required_key(value: bytes, field: str, number: int) -> Steps[bytes]:
    key = yield from key_in(value, field)
    if key is None:
        raise Refusal(
            400,
            "key",
            f"record {number} has no key; send JSON with a field {field!r} that is not null, "
            "or add ?key=KEY",
        )
    return key


def _check_kept_header(name: str, *, is_signed: bool) -> None:
    if not HEADER_NAME.fullmatch(name):
        raise InvalidArgument("give each header to keep by its name alone, such as User-Agent")
    lower = name.lower()
    # With its signature, any reader of the topic could send a webhook again.
    if SECRET_HEADER.search(lower) or (is_signed and "signature" in lower):
        raise InvalidArgument(
            f"can't keep the header {name}: readers of the topic would see a secret; leave it out"
        )
    if lower.startswith(envelopes.RESERVED_HEADERS):
        raise InvalidArgument(
            f"can't keep the header {name}: raftlog itself interprets it; use another name"
        )
