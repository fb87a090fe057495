"""Faults of single requests: the node answers with an error, late, or not at all.

A request that gets an error must not take effect, and the response must have the form that clients
expect. For an API with errors per topic, this takes three steps:

1. Each topic that must fail is replaced in the request by a topic that does not exist.
2. The normal handler runs. It serves the other topics, and builds a response of the right form.
3. The real topic and the chosen error are put into the response.
"""

from __future__ import annotations

import asyncio
import contextlib
import difflib
import inspect
import uuid
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypedDict

from raftlog.base.environment import joined
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey, api_name
from raftlog.base.protocol.messages import (
    Fields,
    decode_request,
    decode_response,
    encode_request_body,
    encode_response,
)
from raftlog.base.protocol.schemas import MessageSchema, api_message
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import error_fields

MESSAGE: Final = "this error was set by a test"

# The APIs whose errors belong to single topics or partitions.
BY_TOPIC: Final = frozenset(
    {
        ApiKey.PRODUCE,
        ApiKey.FETCH,
        ApiKey.LIST_OFFSETS,
        ApiKey.METADATA,
        ApiKey.OFFSET_COMMIT,
        ApiKey.CREATE_TOPICS,
        ApiKey.DELETE_TOPICS,
        ApiKey.DELETE_RECORDS,
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        ApiKey.ADD_PARTITIONS_TO_TXN,
        ApiKey.TXN_OFFSET_COMMIT,
        ApiKey.CREATE_PARTITIONS,
        ApiKey.DESCRIBE_PRODUCERS,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        ApiKey.OFFSET_FETCH,
        ApiKey.OFFSET_DELETE,
        ApiKey.ELECT_LEADERS,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ApiKey.SHARE_ACKNOWLEDGE,
    }
)
# APIs whose responses also have an error for the whole request or group.
_ALSO_AS_A_WHOLE: Final = frozenset(
    {
        ApiKey.OFFSET_FETCH,
        ApiKey.OFFSET_DELETE,
        ApiKey.ELECT_LEADERS,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
    }
)

_SESSIONS_FROM: Final = 7  # The first version of Fetch with sessions.
_TOPIC_FIELDS: Final = ("name", "topic", "topic_id")
_GROUP_FIELDS: Final = frozenset(
    {"group_id", "group_ids", "groups", "groups_names", "key", "coordinator_keys"}
)
_TRANSACTION_FIELDS: Final = frozenset(
    {
        "transactional_id",
        "transactional_ids",
        "v3_and_below_transactional_id",
        "key",
        "coordinator_keys",
    }
)
_ERROR_FIELDS: Final = ("error_code", "partition_error_code")

# SASL requests are left out: they are handled before the point where requests are intercepted.
_APIS: Final = {
    api_name(key): key
    for key in ApiKey
    if key in API_VERSIONS and key not in (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
}

type Handle = Callable[[RequestContext, memoryview], "Response | Awaitable[Response]"]
type Act = Callable[["RequestFault", "Request"], Awaitable[Response]]


class Selection(TypedDict, total=False):
    """Selects the requests that a fault affects.

    By default, it affects all requests of the API that clients send.
    """

    topic: str
    """Only this topic. Other topics in the same request are served."""
    group: str
    """Only requests that name this group."""
    transactional_id: str
    """Only requests that name this transactional id."""
    client_id: str
    """Only requests of clients with this `client.id`."""
    times: int
    """End the fault after this many requests."""
    between_brokers: bool
    """Select requests between brokers, such as replication, instead of those of clients."""


@dataclass(eq=False)
class RequestFault:
    """What happens to the selected requests of one API. `act` handles them."""

    name: str
    api_key: ApiKey
    selection: Selection
    act: Act
    answers_by_topic: bool = False
    hits: int = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_over(self) -> bool:
        return self.ended.is_set() or self.hits >= self.selection.get("times", self.hits + 1)

    @property
    def needs_topics(self) -> bool:
        """True if the topics of a request matter."""
        return self.answers_by_topic or "topic" in self.selection

    def concerns(self, context: RequestContext, *, is_from_broker: bool) -> bool:
        """True if the fault may affect a request, judging only by its header."""
        selection = self.selection
        return (
            context.api_key == self.api_key
            and not self.is_over
            and is_from_broker == selection.get("between_brokers", False)
            and selection.get("client_id") in (None, context.client_id)
        )

    def selects(self, request: Request) -> bool:
        """True if the request's body names the selected topic, group and transactional id."""
        selection = self.selection
        if "topic" in selection:
            # Hiding changes only this decoded copy. It returns True if it has found the topic.
            hidden = _HiddenTopics(request.image, selection["topic"])
            if not hidden.hide(request.decode()):
                return False
        if "group" in selection and not _has_value(
            request.decode(), _GROUP_FIELDS, selection["group"]
        ):
            return False
        if "transactional_id" in selection:
            return _has_value(request.decode(), _TRANSACTION_FIELDS, selection["transactional_id"])
        return True


@dataclass(frozen=True)
class Request:
    """An intercepted request, with the handler that would have served it."""

    context: RequestContext
    body: bytes
    handle: Handle
    image: MetadataImage

    def decode(self) -> Fields:
        return decode_request(self.context.api_key, self.context.api_version, self.body)

    async def proceed(self, fields: Fields | None = None) -> Response:
        """Pass the request to its normal handler. `fields`, if given, replace its body."""
        body = (
            self.body
            if fields is None
            else encode_request_body(self.context.api_key, self.context.api_version, fields)
        )
        response = self.handle(self.context, memoryview(body))
        return await response if inspect.isawaitable(response) else response


def without_session(request: Request) -> Request | Response:
    """Return a fetch that names all its partitions.

    If it continues a session, return the response that makes the client open a new one.

    Clients get the same response from a broker that has no room for more sessions (KIP-227).
    """
    context = request.context
    fields = request.decode()
    if fields.session_epoch > 0:
        answer = {"error_code": ErrorCode.fetch_session_id_not_found, "responses": ()}
        return [
            encode_response(context.api_key, context.api_version, context.correlation_id, answer)
        ]
    if context.api_version >= _SESSIONS_FROM:
        fields.session_id = 0
        fields.session_epoch = -1
    return replace(request, body=encode_request_body(context.api_key, context.api_version, fields))


# What faults do


async def refuse(fault: RequestFault, request: Request, *, code: ErrorCode) -> Response:
    """Answer with an error. The request does not take effect."""
    context = request.context
    fields = request.decode()
    api_key = context.api_key
    api_version = context.api_version
    if not fault.answers_by_topic:
        answer = error_fields(api_key, api_version, fields, code=code, message=MESSAGE)
        return [encode_response(api_key, api_version, context.correlation_id, answer)]
    hidden = _HiddenTopics(request.image, fault.selection.get("topic"))
    hidden.hide(fields)
    response = await request.proceed(fields)
    if response is None:
        return None
    _, reply = decode_response(api_key, api_version, joined(response))
    hidden.reveal(reply, code)
    return [encode_response(api_key, api_version, context.correlation_id, reply)]


async def delay(fault: RequestFault, request: Request, *, seconds: float) -> Response:
    """Handle the request after this time, or when the fault ends."""
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(fault.ended.wait(), seconds)
    return await request.proceed()


async def lose_response(fault: RequestFault, request: Request) -> Response:
    """Handle the request, but close the connection instead of sending the response."""
    await request.proceed()
    request.context.connection.close()
    return None


async def disconnect(fault: RequestFault, request: Request) -> Response:
    """Close the connection. The request does not take effect."""
    request.context.connection.close()
    return None


# Topics that have to fail


class _HiddenTopics:
    """The topics of a request that the handler must not find: all, or only `topic`."""

    def __init__(self, image: MetadataImage, topic: str | None) -> None:
        self._image = image
        self._topic = topic
        self._originals: dict[Any, Any] = {}  # The real name or id of each replacement.

    def hide(self, request: Fields) -> bool:
        """Replace the topics' names and ids with ones that do not exist.

        Return False if the request has no topic to hide.
        """
        # Metadata of all topics: nothing to hide, but the response shows them.
        if vars(request).get("topics", ()) is None:
            self._originals = {
                name: name for name in self._image.topics if self._topic in (None, name)
            }
        for value in vars(request).values():
            for item in value if isinstance(value, tuple) else ():
                if isinstance(item, Fields) and not self._hide_item(item):
                    self.hide(item)
        if names := vars(request).get("topic_names"):
            request.topic_names = tuple(map(self._replacement, names))
        return bool(self._originals)

    def _hide_item(self, item: Fields) -> bool:
        """Hide the topic that an item names. Return False if the item has no topic field."""
        known = [name for name in _TOPIC_FIELDS if name in vars(item)]
        for name in known:
            setattr(item, name, self._replacement(getattr(item, name)))
        return bool(known)

    def _replacement(self, topic: Any) -> Any:
        if topic is None or (isinstance(topic, uuid.UUID) and not topic.int):
            return topic
        name = self._image.topic_names.get(topic) if isinstance(topic, uuid.UUID) else topic
        if self._topic not in (None, name):
            return topic
        replacement = uuid.uuid4() if isinstance(topic, uuid.UUID) else f"{topic}?"
        self._originals[replacement] = topic
        return replacement

    def reveal(self, reply: Fields, code: ErrorCode) -> None:
        """Put the topics and their error into the response."""
        for item in _items(reply):
            found = [
                name
                for name, value in vars(item).items()
                if isinstance(value, str | uuid.UUID) and value in self._originals
            ]
            for name in found:
                setattr(item, name, self._originals[getattr(item, name)])
            if found:
                _set_error(item, code)
            else:
                self.reveal(item, code)


def _set_error(item: Fields, code: ErrorCode) -> None:
    """Set the error of a topic, or that of each of its partitions."""
    fields = vars(item)
    own = [name for name in _ERROR_FIELDS if name in fields]
    if not own:
        for inner in _items(item):
            _set_error(inner, code)
        return
    setattr(item, own[0], code)
    if "error_message" in fields:
        item.error_message = MESSAGE
    if "partitions" in fields:
        item.partitions = ()


def _items(fields: Fields) -> Iterable[Fields]:
    return [
        item
        for value in vars(fields).values()
        if isinstance(value, tuple)
        for item in value
        if isinstance(item, Fields)
    ]


def _has_value(request: Fields, fields: frozenset[str], wanted: str) -> bool:
    """True if one of these fields has the wanted value."""
    for name, value in vars(request).items():
        if name in fields and (value == wanted or (isinstance(value, tuple) and wanted in value)):
            return True
    return any(_has_value(item, fields, wanted) for item in _items(request))


# Checking the arguments of a test


def new_fault(
    name: str, act: Act, api: str, selection: Selection, *, is_error: bool = False
) -> RequestFault:
    """Check a test's arguments and return the fault. `is_error`: it answers with an error.

    Raises ValueError for an unknown API, or a selection by a field that its requests do not have.
    Raises TypeError for an unknown selection.
    """
    api_key = find_api(api)
    for name in selection.keys() - Selection.__annotations__.keys():
        raise TypeError(f"unknown selection {name!r}{_suggestion(name, Selection.__annotations__)}")
    by_topic = api_key in BY_TOPIC and ("topic" in selection or api_key not in _ALSO_AS_A_WHOLE)
    _, newest_version = API_VERSIONS[api_key]
    schema = api_message(api_key, True).version(newest_version)
    for what, is_known in (
        ("topic", api_key in BY_TOPIC),
        ("group", _has_field(schema, _GROUP_FIELDS)),
        ("transactional_id", _has_field(schema, _TRANSACTION_FIELDS)),
    ):
        if what in selection and not is_known:
            raise ValueError(f"{api} requests can't be selected by {what}")
    return RequestFault(name, api_key, selection, act, answers_by_topic=is_error and by_topic)


def find_api(name: str) -> ApiKey:
    """Return the API with Kafka's name for it. Raises ValueError."""
    if name in _APIS:
        return _APIS[name]
    raise ValueError(f"unknown API {name!r}{_suggestion(name, _APIS)}")


def find_error(error: str | int) -> ErrorCode:
    """Return the error with Kafka's name or number for it. Raises ValueError."""
    by_name = {code.name.upper(): code for code in ErrorCode if code}
    if isinstance(error, str):
        found = by_name.get(error)
    else:
        found = next((code for code in by_name.values() if code == error), None)
    if found is None:
        raise ValueError(f"unknown error {error!r}{_suggestion(str(error), by_name)}")
    return found


def _suggestion(name: str, names: Iterable[str]) -> str:
    """Return ": did you mean …?" with the most similar name, or an empty string."""
    by_lower = {each.lower(): each for each in names}
    found = difflib.get_close_matches(name.lower(), by_lower, 1)
    return f": did you mean {by_lower[found[0]]}?" if found else ""


def _has_field(schema: MessageSchema, names: frozenset[str]) -> bool:
    return not names.isdisjoint(schema.specs) or any(
        spec.struct is not None and _has_field(spec.struct, names) for spec in schema.specs.values()
    )
