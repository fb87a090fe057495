"""The schemas in the topic `_schemas` of a cluster. Reading them needs no extra package."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Any

from raftlog.base.codes import ApiKey, Code
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import SCHEMAS_TOPIC, Offset, TopicId, TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import check
from raftlog.clients.records.batch_fetcher.single_fetch import read_windows
from raftlog.clients.records.schemas.registry_access import USER_INFO
from raftlog.clients.registry.records import MODE, StoredSchema
from raftlog.clients.registry.state import State

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry


class TopicRegistry:
    """The schemas in a cluster. Reading them creates nothing. The methods raise ClientError."""

    def __init__(self, session: Session) -> None:
        self._brokers = Brokers(session)
        self._state = State()
        self._topic_id: TopicId | None = None
        self._exists = False
        self._position: Offset = 0
        self._server = ExitStack()
        self._client: SchemaRegistry | None = None

    @property
    def exists(self) -> bool:
        """True if the last `refresh` has found the topic."""
        return self._exists

    def is_listed(self) -> bool:
        """True if the user sees the topic. Unlike a request by name, this counts as no denial."""
        topics = self._brokers.retry(self._brokers.metadata).topics
        return any(each.name == SCHEMAS_TOPIC for each in topics)

    def is_created_by_name(self) -> bool:
        """True for Kafka before 0.11, which creates a topic if a request names it."""
        return not self._brokers.retry(lambda: self._brokers.client().supports(ApiKey.METADATA, 4))

    def may_read(self) -> bool:
        return not lacking_rights(self._brokers, [SCHEMAS_TOPIC], [Operation.READ])

    def close(self) -> None:
        self.rest()
        self._brokers.close()

    def rest(self) -> None:
        """Stop the server that `request` has started. It would keep polling the cluster."""
        self._client = None
        self._server.close()

    def forget(self, subject: str | None = None) -> None:
        """Do nothing, because the topic shows every change."""

    def refresh(self) -> bool:
        """Read the new records. Return True if anything has changed."""
        (topic,) = self._brokers.retry(lambda: self._brokers.metadata([SCHEMAS_TOPIC])).topics
        key = TopicPartition(SCHEMAS_TOPIC, 0)
        start = end = 0
        self._exists = topic.error_code != Code.UNKNOWN_TOPIC_OR_PARTITION
        if self._exists:
            check(topic.error_code, about=f"topic {SCHEMAS_TOPIC}")
            start, end = bounds_of(self._brokers, [key], is_committed=False)[key]

        is_replaced = topic.topic_id != self._topic_id or end < self._position
        if is_replaced:
            self._state = State()
            self._topic_id = topic.topic_id
            self._position = 0
        start = max(start, self._position)
        if start < end:
            for record in read_windows(self._brokers, {key: (start, end)}):
                with suppress(ValueError, RecursionError):  # A registry skips these, too.
                    self._state.replay(record.key or b"", record.value)
        self._position = end
        return is_replaced or start < end

    def versions(self) -> list[StoredSchema]:
        subjects = self._state.subjects(deleted=True)
        return [each for name in subjects for each in self._state.versions(name, deleted=True)]

    def settings(self, subject: str) -> Mapping[str, Any]:
        """Return the settings that apply to a subject, including the inherited ones."""
        from raftlog.clients.registry.settings import config_of

        return config_of(self._state, subject)

    def mode(self, subject: str) -> str | None:
        """Return the subject's own mode."""
        return (self._state.settings(MODE, subject) or {}).get("mode")

    def request(self, method: str, path: str, body: Any = None, **query: str) -> Any:
        from raftlog.clients.records.schemas.registry import SchemaRegistry
        from raftlog.clients.registry.embedded import EmbeddedRegistry

        if self._client is None:
            session = self._brokers.session
            password = secrets.token_hex()
            try:
                server = EmbeddedRegistry(session, password=password)
            except RaftlogError as error:
                raise ClientError(f"the topic {SCHEMAS_TOPIC} can't be used: {error}") from None
            self._server.callback(server.close)
            settings = {"url": server.url, USER_INFO: f"mirror:{password}"}
            client = SchemaRegistry(settings, timeout_s=session.timeout_s)
            self._client = self._server.enter_context(closing(client))
        return self._client.request(method, path, body, **query)
