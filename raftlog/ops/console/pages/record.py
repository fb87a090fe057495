"""The page of one record, and the forms that send a new, repeated or edited record."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import UTC
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import as_local_zone
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.offsets import OFFSET_MAX
from raftlog.clients.admin.queries.partitions import Choice, find_partitions
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound
from raftlog.clients.connection.session import Session
from raftlog.clients.records.admin import RecordAdmin
from raftlog.clients.records.librdkafka_producer.sender import counts_text
from raftlog.clients.records.record import Record as NewRecord
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.clients.records.text.record_types import ANY_PARTITION, Consumed, Record

from ..decoding import decoder_of, has_schema, marks_of, registry_of
from ..page import REFRESH_HEADER, cluster_of, done, form_of, path_part, render_aside
from ..reading import read_page
from ..record_form import fields_of_record, record_of_fields
from ..uncommitted import ABORTED, find_uncommitted
from .readers import late_readers
from .records import Query, bounds_for

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.codec import Part, SchemaId

DIGITS_MAX: Final = 19  # The largest offset has 19 digits.
HEADERS_INDENTED_MAX: Final = 20
READ_S: Final = 5.0
# The query parameter of the form that names the record from which it is filled in.
LIKE: Final = "like"
# The query parameter of a new record's page that names its original.
REPLACED: Final = "instead"


class Opened(NamedTuple):
    """A record as stored, the same record decoded, and the schemas that decoded it."""

    raw: Consumed
    shown: Consumed
    schemas: Mapping[Part, SchemaId]


async def find(request: Request, partition: int, offset: int) -> Consumed:
    """Return the record as it is stored.

    Raises ClientError if it does not exist, or if the user may not read it.
    """
    topic = request.path_params["topic"]
    cluster = cluster_of(request)
    # This fails for a partition that is not visible. A read would only wait for it.
    await cluster.ask(bounds_for, Query(topic, partitions=(partition,)))
    bounds = {TopicPartition(topic, partition): (offset, offset + 1)} if offset < OFFSET_MAX else {}
    found = await cluster.run(read_page, bounds, count=1, is_newest_first=True, seconds=READ_S)
    if not found.records:
        raise NotFound(
            Code.RESOURCE_NOT_FOUND,
            f"no such record: {topic}-{partition} has none at offset {offset}; it was deleted, "
            "or is not there yet",
        )
    return found.records[0]


async def opened(request: Request, partition: int, offset: int) -> Opened:
    """Read and decode a record. Raises ClientError."""
    raw = await find(request, partition, offset)
    decode = await decoder_of(request, raw.topic)
    if decode is None:
        return Opened(raw, raw, {})
    shown = await cluster_of(request).run(lambda _session: decode(raw))
    return Opened(raw, shown, decode.schemas_of(raw, shown))


def place_of(request: Request) -> tuple[int, int]:
    """The partition and offset in the path. Raises ClientError."""
    found = parse_place(request.path_params["partition"], request.path_params["offset"])
    if found is None:
        raise NotFound(
            Code.RESOURCE_NOT_FOUND,
            "no such record: partition and offset are whole numbers "
            f"of at most {DIGITS_MAX} digits",
        )
    return found


def place_in(request: Request, parameter: str) -> tuple[int, int] | None:
    """Return the partition and offset in a query parameter such as `2/560`, or None."""
    partition, _, offset = request.query_params.get(parameter, "").partition("/")
    return parse_place(partition, offset)


def parse_place(partition: str, offset: str) -> tuple[int, int] | None:
    if all(text.isdecimal() and len(text) <= DIGITS_MAX for text in (partition, offset)):
        return int(partition), int(offset)
    return None


async def record(request: Request) -> Response:
    raw, shown, schemas = await opened(request, *place_of(request))
    replaced = place_in(request, REPLACED)
    late = await late_readers(cluster_of(request), shown.topic, *replaced) if replaced else []
    return await render_aside(
        request,
        "pages/record.html",
        topic={"topic": shown.topic},
        record=shown,
        size_bytes=len(raw.key or b"") + len(raw.value or b""),
        schemas={
            part: await marks_of(request, shown.topic, [schema], part=part)
            for part, schema in schemas.items()
        },
        state=await state_of(request, raw),
        has_many_headers=len(shown.headers) > HEADERS_INDENTED_MAX,
        replaced=replaced,
        late=late,
        is_whole_page=REFRESH_HEADER not in request.headers,
    )


async def state_of(request: Request, found: Consumed) -> str | None:
    """Return the state of a record that is not committed, or None. Raises ClientError."""
    key = TopicPartition(found.topic, found.partition)
    uncommitted = await cluster_of(request).ask(find_uncommitted, [key], [found])
    return uncommitted.states.get((found.partition, found.offset))


async def send_again(request: Request) -> Response:
    """Write the same bytes once more, to the same partition."""
    found = await find(request, *place_of(request))
    if await state_of(request, found) == ABORTED:
        raise InvalidArgument(
            'nothing was sent, because the record was aborted: use "Change and send" to send it'
        )
    place = await cluster_of(request).run(
        send, found.topic, Record(found.key, found.value, found.headers, found.partition)
    )
    return done(
        path_of(found.topic, place),
        "This is the new record: the same key, value and headers were sent again",
    )


async def form(request: Request) -> Response:
    """The form for a new record. `like=PARTITION/OFFSET` fills it in."""
    like = place_in(request, LIKE)
    if like is None:
        await cluster_of(request).ask(find_partitions, [Choice(request.path_params["topic"])])
        return await show_form(request, {})
    original = await opened(request, *like)
    given = await cluster_of(request).run(lambda _session: fields_of_record(original.shown))
    return await show_form(request, given, is_decoded=bool(original.schemas))


async def send_new(request: Request) -> Response:
    """Write the record of the form. After an error, show the form again with its values."""
    topic = request.path_params["topic"]
    fields = await form_of(request)
    cluster = cluster_of(request)
    registry = await registry_of(request) if "encode" in fields else None
    like = place_in(request, LIKE)
    try:
        original = await original_of(request, fields)
        shown = None if original is None else original.shown
        new = await cluster.run(lambda _session: record_of_fields(fields, shown))
        if registry is not None:
            new = await cluster.run(
                encoded_like,
                registry,
                topic,
                new,
                original,
                as_bytes=[name for name in fields if name.endswith("_base64")],
            )
        # The original's producer may have used any partitioner, or none.
        if original is not None and new.key == original.raw.key and new.partition == ANY_PARTITION:
            new = new._replace(partition=original.raw.partition)
        place = await cluster.run(send, topic, new)
    except ClientError as error:
        return await show_form(request, fields, problem=str(error), is_decoded=registry is not None)

    path = path_of(topic, place)
    if like:
        like_partition, like_offset = like
        path += f"?{REPLACED}={like_partition}/{like_offset}"
    return done(path, "The record was written")


async def original_of(request: Request, fields: Mapping[str, str]) -> Opened | None:
    """Return the record from which the form was filled in, or None. Raises ClientError.

    If that record is gone, the user must choose the partition.
    """
    like = place_in(request, LIKE)
    if like is None:
        return None
    try:
        return await opened(request, *like)
    except NotFound as error:
        if fields.get("partition", "").strip():
            return None
        partition, _ = like
        raise ClientError(
            f"{error}. Its exact bytes and its partition can't be kept. "
            f"To send the form as it is, type a partition: the original was in {partition}"
        ) from None


def encoded_like(
    session: Session,
    url: str,
    topic: str,
    new: Record,
    original: Opened | None,
    *,
    as_bytes: Collection[str],
) -> Record:
    """Encode a record with the schemas of its original, or else with the newest ones.

    An unchanged key or value keeps its bytes. One that could not be decoded is not encoded if the
    form gives it in base64. `as_bytes` has the names of the form's fields that say so. Raises
    ClientError.
    """
    from raftlog.clients.records.schemas.conversion import PARTS, encoded

    registry = open_registry(session, url)
    known = {} if original is None else original.schemas
    own = {part: [known[part]] if part in known else [] for part in PARTS}
    # An error is about the last schema, which should be the one that the user has seen.
    schemas = {part: own[part] + registry.newest(topic, part) + own[part] for part in PARTS}
    if not any(schemas.values()):
        raise ClientError(f"the schema registry has no schema for the records of {topic}")
    if original is not None:
        for part in PARTS:
            if is_unchanged(part, new, original.shown):
                new = new._replace(**{part: getattr(original.raw, part)})
            elif not (getattr(original.shown, f"{part}_problem") and f"{part}_base64" in as_bytes):
                continue
            new = new._replace(as_bytes=(*new.as_bytes, part))
    try:
        with as_local_zone(UTC):
            return next(encoded(registry.codec, [new], topic, schemas, None))
    except ClientError as error:
        raise InvalidArgument(str(error).replace(" of record 1 ", " ", 1)) from None


def is_unchanged(part: Part, new: Record, shown: Consumed) -> bool:
    """True if the key or the value is as it was shown, and so is a header that names its schema."""
    from raftlog.clients.records.schemas.codec import header_of

    header = header_of(part)
    has_same_schema = dict(new.headers).get(header) == dict(shown.headers).get(header)
    return has_same_schema and getattr(new, part) == getattr(shown, part)


async def show_form(
    request: Request, given: Mapping[str, str], *, problem: str = "", is_decoded: bool = False
) -> Response:
    topic = request.path_params["topic"]
    return await render_aside(
        request,
        "pages/send.html",
        status=400 if problem else 200,
        topic={"topic": topic},
        given=given,
        like=place_in(request, LIKE),
        problem=problem,
        has_schema=is_decoded or await has_schema(request, topic),
    )


def send(session: Session, topic: str, record: Record) -> tuple[int, int]:
    """Write a record and wait until all replicas that are in sync have it.

    Returns its partition and offset. Raises ClientError.
    """
    for name, _ in record.headers:
        # librdkafka cuts a name at a null character, and takes only UTF-8. A name that is not
        # UTF-8 is read with replacement characters.
        if "\0" in name or "\ufffd" in name or name.encode(errors="replace").decode() != name:
            raise InvalidArgument(
                f"the header {name!r} can't be sent unchanged, because its name has a null "
                "character or is not UTF-8; rename or remove it in the form"
            )
    new = NewRecord(
        record.value,
        key=record.key,
        headers=record.headers,
        partition=None if record.partition == ANY_PARTITION else record.partition,
    )
    with connect(RecordAdmin, session) as admin:
        try:
            result = admin.produce(topic, [new], delivery_timeout_s=max(1, session.timeout_s))
        except ClientError as error:
            # For one record, "1 sent" would read like a success.
            counts = counts_text(sent=1, acknowledged=0, failed=1)
            error.args = (str(error).removesuffix(f"; {counts}"),)
            raise
        ((partition, end),) = result.end_offsets.items()
    return partition, end - 1


def path_of(topic: str, place: tuple[int, int]) -> str:
    partition, offset = place
    return f"/topics/{path_part(topic)}/records/{partition}/{offset}"


ROUTES: Final = (
    Route("/topics/{topic}/records/{partition}/{offset}", record),
    Route("/topics/{topic}/records/{partition}/{offset}", send_again, methods=["POST"]),
    Route("/topics/{topic}/send", form),
    Route("/topics/{topic}/send", send_new, methods=["POST"]),
)
