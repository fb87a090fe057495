"""Custom authorization for the APIs whose rules can't be declared as in `needs.py`.

An API needs a guard if its permissions depend on more than one field, or if parts of its response
must be hidden from some clients.

A guard gets the handler, the request and its context. It calls the handler with the part of the
request that is allowed. If the whole request is allowed, and nothing in the response must be
hidden, the guard returns what the handler returns.

An array of a reply may be an iterator, which can be read only once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Mapping
from itertools import chain
from typing import Any, Final

from raftlog.base.config.security import REGISTRY_ACLS
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import INTERNAL_TOPICS, NO_NODE, NO_UUID, TopicName
from raftlog.base.protocol.acls import OPERATIONS_NOT_REQUESTED, Operation, ResourceType
from raftlog.base.protocol.apis import METADATA_BY_ID_FROM
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.core.coordinators.tenants import TENANTS
from raftlog.node.core.metadata.records import RESOURCE_BROKER, RESOURCE_GROUP, RESOURCE_TOPIC
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import Handler, handled, item_errors
from raftlog.node.server.authorization.access import Access, denied
from raftlog.node.server.authorization.items import Items

type Reply = Mapping[str, Any] | Awaitable[Mapping[str, Any]]

# The resource type for each key type of FindCoordinator.
_KEY_RESOURCES: Final = {tenant.key_type: tenant.resource_type for tenant in TENANTS.values()}
# The resource types whose configs have permissions of their own. All others use the cluster's.
_CONFIG_RESOURCES: Final = {RESOURCE_TOPIC: ResourceType.TOPIC, RESOURCE_GROUP: ResourceType.GROUP}
# Later versions of AddPartitionsToTxn are for brokers (KIP-890).
CLIENTS_ADD_PARTITIONS_UNTIL: Final = 3

_TOPICS: Final = Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics")
_TOPIC_DENIED: Final = ErrorCode.topic_authorization_failed
_HIDDEN_GROUP: Final = {
    "error_code": _TOPIC_DENIED,
    "error_message": "The group uses topics that the client may not describe.",
    "members": (),
}


# Topics and the cluster


async def metadata(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show topics that the client may describe. Create missing ones only if it may do that."""
    refused: list[dict[str, Any]] = []
    wants_all = request.topics is None or (context.api_version == 0 and not request.topics)
    if not wants_all:
        shown = []
        async for topic in paced(request.topics):
            error = _metadata_error(access, context, request, topic)
            if error is None:
                shown.append(topic)
            else:
                refused.append(error)
        request.topics = tuple(shown)
    reply = dict(await handled(handler, context, request))
    if wants_all:
        reply["topics"] = [
            topic
            async for topic in paced(reply["topics"])
            if _describes(access, context, topic["name"], is_logged=False)
        ]
    elif not request.topics:
        reply["topics"] = []  # For v0 an empty list means all topics.
    if request.include_topic_authorized_operations:
        reply["topics"] = _with_operations(access, context, reply["topics"])
    if refused:
        reply["topics"] = chain(reply["topics"], refused)
    return _with_cluster_operations(access, context, request, reply)


def _metadata_error(
    access: Access, context: RequestContext, request: Fields, topic: Fields
) -> dict[str, Any] | None:
    """Return the response entry that refuses a topic, or None if the handler may answer for it.

    A client that may not describe the topic does not learn whether the name exists, nor which name
    belongs to an id.
    """
    topic_id = topic.topic_id
    name = topic.name if topic_id == NO_UUID else access.topic_name(topic_id)
    if name is None or (topic_id != NO_UUID and context.api_version < METADATA_BY_ID_FROM):
        return None  # There is no such topic, or the handler refuses the request.
    error = {
        "error_code": _TOPIC_DENIED,
        "name": name,
        "topic_id": NO_UUID,
        "is_internal": False,
        "partitions": (),
    }
    if not _describes(access, context, name):
        return error if topic_id == NO_UUID else error | {"name": None, "topic_id": topic_id}
    would_create = (
        request.allow_auto_topic_creation
        and access.creates_topics
        and name not in access.image.topics
    )
    if would_create and not _creates(access, context, name):
        return error | {"is_internal": name in INTERNAL_TOPICS}
    return None


def _describes(
    access: Access, context: RequestContext, name: str | None, *, is_logged: bool = True
) -> bool:
    """True if the client may describe the topic. None is an unknown id, which reveals nothing."""
    return name is None or access.allows(
        context, Operation.DESCRIBE, ResourceType.TOPIC, name, is_logged=is_logged
    )


def _creates(access: Access, context: RequestContext, name: str) -> bool:
    """True if the client may create the topic."""
    anywhere = access.allows(context, Operation.CREATE, ResourceType.CLUSTER, is_logged=False)
    return anywhere or access.allows(context, Operation.CREATE, ResourceType.TOPIC, name)


async def _describes_all(access: Access, context: RequestContext, names: Iterable[str]) -> bool:
    # A list, not a generator, so that every denied topic is logged.
    return all([_describes(access, context, name) async for name in paced(names)])


def _with_operations(
    access: Access, context: RequestContext, topics: Iterable[dict[str, Any]]
) -> Iterable[dict[str, Any]]:
    for topic in topics:
        if topic["name"] is not None:
            topic["topic_authorized_operations"] = access.operations(
                context, ResourceType.TOPIC, topic["name"]
            )
        yield topic


async def describe_cluster(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    return _with_cluster_operations(
        access, context, request, dict(await handled(handler, context, request))
    )


def _with_cluster_operations(
    access: Access, context: RequestContext, request: Fields, reply: dict[str, Any]
) -> dict[str, Any]:
    if request.include_cluster_authorized_operations:
        may_see = access.allows(context, Operation.DESCRIBE, ResourceType.CLUSTER)
        reply["cluster_authorized_operations"] = (
            access.operations(context, ResourceType.CLUSTER) if may_see else 0
        )
    return reply


async def describe_topic_partitions(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show the topics that the client may describe, and refuse the others that it has named."""
    wants_all = not request.topics
    refused: Iterable[dict[str, Any]] = ()
    if wants_all:
        request.topics = await _describable(access, context, request)
    else:
        topics = await _TOPICS.take_denied(access, context, request)
        refused = item_errors(
            context.api_key, context.api_version, "topics", topics, code=_TOPIC_DENIED, message=""
        )
    if not request.topics:  # An empty list would mean all topics.
        return {"topics": refused, "next_cursor": None}
    reply = await handled(handler, context, request)
    return {**reply, "topics": chain(_with_operations(access, context, reply["topics"]), refused)}


async def _describable(
    access: Access, context: RequestContext, request: Fields
) -> tuple[Fields, ...]:
    """Return the topics that the client may describe, from the cursor on.

    The result has more topics than fit into the response, if there are that many, so that the
    handler can set the next cursor.
    """
    start = "" if request.cursor is None else request.cursor.topic_name
    found: list[Fields] = []
    partitions = 0
    topics = access.image.topics
    async for name in paced(sorted(topics)):
        if name >= start and _describes(access, context, name, is_logged=False):
            found.append(Fields(name=name))
            if partitions >= request.response_partition_limit:
                break
            # The cursor may be in the middle of its topic, so that topic is not counted.
            if name > start:
                partitions += len(topics[name].partitions)
    return tuple(found)


async def offset_for_leader_epoch(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Followers need a permission for the cluster, consumers one for each topic."""
    if not access.allows(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER, is_logged=False):
        topics = Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics", "topic")
        refused = await topics.take_denied(access, context, request)
        return await topics.handle_rest(handler, context, request, refused)
    return await handled(handler, context, request)


async def describe_log_dirs(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    if not access.allows(context, Operation.DESCRIBE, ResourceType.CLUSTER):
        # Before v3 the list is just empty.
        return {"error_code": ErrorCode.cluster_authorization_failed, "results": ()}
    return await handled(handler, context, request)


# Configs


def describe_configs(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Awaitable[Mapping[str, Any]]:
    return _configs(
        access, handler, context, request, Operation.DESCRIBE_CONFIGS, results="results"
    )


def alter_configs(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Awaitable[Mapping[str, Any]]:
    return _configs(access, handler, context, request, Operation.ALTER_CONFIGS, results="responses")


async def _configs(
    access: Access,
    handler: Handler,
    context: RequestContext,
    request: Fields,
    operation: Operation,
    *,
    results: str,
) -> Mapping[str, Any]:
    """Handle the resources whose configs the client may use, and add an error for the others."""
    allowed = []
    errors: list[dict[str, Any]] = []
    async for resource in paced(request.resources, may_pause=context.holds_connection):
        kind = _CONFIG_RESOURCES.get(resource.resource_type)
        # A schema registry must be able to read this setting with any login. Otherwise it would not
        # learn that it has to enforce ACLs, and would be open to everybody.
        is_read = (
            operation is Operation.DESCRIBE_CONFIGS and resource.resource_type == RESOURCE_BROKER
        )
        is_public = is_read and tuple(resource.configuration_keys or ()) == (REGISTRY_ACLS,)
        if kind:
            is_allowed = access.allows(context, operation, kind, resource.resource_name)
        else:
            is_allowed = is_public or access.allows(context, operation, ResourceType.CLUSTER)
        if is_allowed:
            allowed.append(resource)
        else:
            error = denied(kind or ResourceType.CLUSTER)
            errors += item_errors(
                context.api_key,
                context.api_version,
                results,
                [resource],
                code=error.code,
                message=str(error),
            )
    request.resources = tuple(allowed)
    reply = await handled(handler, context, request)
    return {**reply, results: chain(reply[results], errors)}


# Groups and offsets


async def offset_fetch(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show an offset only if the client may describe both its group and its topic."""
    if context.api_version < 8:
        access.require(context, Operation.DESCRIBE, ResourceType.GROUP, request.group_id)
        refused = await _TOPICS.take_denied(access, context, request)
        group = await handled(handler, context, request)
        return await _visible_offsets(access, context, group, refused)
    groups = Items(Operation.DESCRIBE, ResourceType.GROUP, "groups", "group_id")
    denied_groups = await groups.take_denied(access, context, request)
    denied_topics = [
        await _TOPICS.take_denied(access, context, group) async for group in paced(request.groups)
    ]
    reply = await groups.handle_rest(handler, context, request, denied_groups, topics=())
    # The allowed groups come first in the reply, and the errors for the denied ones after them.
    answers = iter(reply["groups"])
    shown = [
        await _visible_offsets(access, context, next(answers), topics)
        async for topics in paced(denied_topics)
    ]
    return {"groups": chain(shown, answers)}


async def _visible_offsets(
    access: Access, context: RequestContext, group: Mapping[str, Any], refused: list[Fields]
) -> dict[str, Any]:
    """Hide the topics that the client may not describe, and add errors for the `refused` ones."""
    if group.get("error_code"):
        return dict(group)
    shown = []
    async for topic in paced(group["topics"]):
        name = topic["name"] if "name" in topic else access.topic_name(topic["topic_id"])
        if _describes(access, context, name, is_logged=False):
            shown.append(topic)
    failure = {
        "committed_offset": -1,
        "committed_leader_epoch": -1,
        "metadata": "",
        "error_code": _TOPIC_DENIED,
    }
    async for topic in paced(refused):
        identity = {
            name: value for name, value in vars(topic).items() if name in ("name", "topic_id")
        }
        partitions = [{"partition_index": number, **failure} for number in topic.partition_indexes]
        shown.append({**identity, "partitions": partitions})
    return {**group, "topics": shown}


async def find_coordinator(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Require DESCRIBE on each group or transactional id. Other keys are only for brokers."""
    kind = _KEY_RESOURCES.get(request.key_type)
    if kind is None:
        access.require(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER)
    elif context.api_version < 4:
        access.require(context, Operation.DESCRIBE, kind, request.key)
    else:
        keys = Items(Operation.DESCRIBE, kind, "coordinator_keys", None, results="coordinators")
        refused = await keys.take_denied(access, context, request)
        return await keys.handle_rest(handler, context, request, refused, node_id=NO_NODE, port=-1)
    return await handled(handler, context, request)


async def list_groups(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show the groups that the client may describe. DESCRIBE on the cluster shows all groups."""
    reply = await handled(handler, context, request)
    if access.allows(context, Operation.DESCRIBE, ResourceType.CLUSTER, is_logged=False):
        return reply
    groups = [
        each
        async for each in paced(reply["groups"])
        if access.allows(
            context, Operation.DESCRIBE, ResourceType.GROUP, each["group_id"], is_logged=False
        )
    ]
    return {**reply, "groups": groups}


async def describe_groups(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Set the authorized operations, if the request asks for them."""
    reply = await handled(handler, context, request)
    groups = []
    async for group in paced(reply["groups"]):
        if group.get("authorized_operations", OPERATIONS_NOT_REQUESTED) != OPERATIONS_NOT_REQUESTED:
            group["authorized_operations"] = access.operations(
                context, ResourceType.GROUP, group["group_id"]
            )
        groups.append(group)
    return {**reply, "groups": groups}


async def consumer_group_describe(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Hide a whole group if it is assigned a topic that the client may not describe."""
    reply = await describe_groups(access, handler, context, request)
    groups = []
    async for group in paced(reply["groups"]):
        assignments = [
            member[field]
            for member in group["members"]
            for field in ("assignment", "target_assignment")
            if field in member
        ]
        names = {
            partitions["topic_name"]
            for assignment in assignments
            for partitions in assignment["topic_partitions"]
        }
        is_visible = await _describes_all(access, context, sorted(names))
        groups.append(group if is_visible else {"group_id": group["group_id"], **_HIDDEN_GROUP})
    return {"groups": groups}


def consumer_group_heartbeat(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Reply:
    """Require DESCRIBE on every topic to which the member subscribes by name."""
    return _if_described(access, handler, context, request, request.subscribed_topic_names or ())


def _if_described(
    access: Access, handler: Handler, context: RequestContext, request: Fields, names: Iterable[str]
) -> Reply:
    """Call the handler if the client may describe all these topics."""

    async def handle_large() -> Mapping[str, Any]:
        if not await _describes_all(access, context, names):
            raise denied(ResourceType.TOPIC)
        return await handled(handler, context, request)

    if context.holds_connection:  # As in `needs.guarded`.
        return handle_large()
    if not all([_describes(access, context, name) for name in names]):
        raise denied(ResourceType.TOPIC)
    return handler(context, request)


async def describe_share_group_offsets(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Hide the topics that the client may not describe, and refuse those that it has named."""
    topics = Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics", "topic_name")
    refused = [
        await topics.take_denied(access, context, group) async for group in paced(request.groups)
    ]
    reply = await handled(handler, context, request)
    failure = {
        "start_offset": 0,
        "leader_epoch": 0,
        "lag": -1,
        "error_code": _TOPIC_DENIED,
        "error_message": str(denied(ResourceType.TOPIC)),
    }
    groups = []
    async for group, hidden in paced(zip(reply["groups"], refused, strict=True)):
        shown = [
            topic
            async for topic in paced(group["topics"])
            if _describes(access, context, topic["topic_name"], is_logged=False)
        ]
        if not group["error_code"]:
            for topic in hidden:
                partitions = [{"partition_index": number, **failure} for number in topic.partitions]
                shown.append(
                    {"topic_name": topic.topic_name, "topic_id": NO_UUID, "partitions": partitions}
                )
        groups.append({**group, "topics": shown})
    return {"groups": groups}


def streams_group_heartbeat(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Reply:
    """The members of an application must be allowed to describe all its topics."""
    names: set[TopicName] = set()
    subtopologies = () if request.topology is None else request.topology.subtopologies
    for each in subtopologies:
        internal = (*each.repartition_source_topics, *each.state_changelog_topics)
        names.update(
            each.source_topics, each.repartition_sink_topics, (topic.name for topic in internal)
        )
    return _if_described(access, handler, context, request, sorted(names))


async def streams_group_describe(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Hide a whole group if its application uses a topic that the client may not describe."""
    reply = await describe_groups(access, handler, context, request)
    groups = []
    async for group in paced(reply["groups"]):
        names: set[TopicName] = set()
        topology = group.get("topology") or {"subtopologies": ()}
        for each in topology["subtopologies"]:
            internal = (*each["repartition_source_topics"], *each["state_changelog_topics"])
            names.update(
                each["source_topics"],
                each["repartition_sink_topics"],
                (topic["name"] for topic in internal),
            )
        is_visible = await _describes_all(access, context, sorted(names))
        groups.append(group if is_visible else {"group_id": group["group_id"], **_HIDDEN_GROUP})
    return {"groups": groups}


# Producers and transactions


def init_producer_id(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Reply:
    """Require WRITE on the transactional id, if there is one.

    Any other producer needs IDEMPOTENT_WRITE, or WRITE on at least one topic (KIP-679).
    """
    if request.transactional_id is not None:
        access.require(
            context, Operation.WRITE, ResourceType.TRANSACTIONAL_ID, request.transactional_id
        )
    elif not (
        access.allows(context, Operation.IDEMPOTENT_WRITE, ResourceType.CLUSTER, is_logged=False)
        or access.allows(context, Operation.WRITE, ResourceType.TOPIC, None)
    ):
        raise denied(ResourceType.CLUSTER)
    return handler(context, request)


def add_partitions_to_txn(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Reply:
    """Require WRITE on the transactional id and on every topic. One denial adds no partition."""
    if context.api_version > CLIENTS_ADD_PARTITIONS_UNTIL:
        access.require(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER)
        return handler(context, request)
    topics = request.v3_and_below_topics
    if access.allows(
        context,
        Operation.WRITE,
        ResourceType.TRANSACTIONAL_ID,
        request.v3_and_below_transactional_id,
    ):
        names = {topic.name for topic in topics}
        allowed = {
            name
            for name in names
            if name not in INTERNAL_TOPICS
            and access.allows(context, Operation.WRITE, ResourceType.TOPIC, name)
        }
        if allowed == names:
            return handler(context, request)
        codes = {
            name: ErrorCode.operation_not_attempted if name in allowed else _TOPIC_DENIED
            for name in names
        }
    else:
        codes = {topic.name: ErrorCode.transactional_id_authorization_failed for topic in topics}
    results = []
    for topic in topics:
        partitions = [
            {"partition_index": number, "partition_error_code": codes[topic.name]}
            for number in topic.partitions
        ]
        results.append({"name": topic.name, "results_by_partition": partitions})
    return {"results_by_topic_v3_and_below": results}


def write_txn_markers(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Reply:
    """Require ALTER (administrators) or CLUSTER_ACTION (brokers) on the cluster."""
    if not access.allows(context, Operation.ALTER, ResourceType.CLUSTER, is_logged=False):
        access.require(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER)
    return handler(context, request)


async def describe_transactions(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show the topics of a transaction that the client may describe."""
    ids = Items(
        Operation.DESCRIBE,
        ResourceType.TRANSACTIONAL_ID,
        "transactional_ids",
        None,
        results="transaction_states",
    )
    reply = await ids.handle_rest(
        handler, context, request, await ids.take_denied(access, context, request)
    )
    states = []
    async for state in paced(reply["transaction_states"]):
        topics = [
            topic
            async for topic in paced(state.get("topics", ()))
            if _describes(access, context, topic["topic"], is_logged=False)
        ]
        states.append({**state, "topics": topics})
    return {**reply, "transaction_states": states}


async def list_transactions(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show the transactions whose transactional ids the client may describe."""
    reply = await handled(handler, context, request)
    kind = ResourceType.TRANSACTIONAL_ID
    states = [
        each
        async for each in paced(reply["transaction_states"])
        if access.allows(
            context, Operation.DESCRIBE, kind, each["transactional_id"], is_logged=False
        )
    ]
    return {**reply, "transaction_states": states}


# Requests to the controller


async def create_topics(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Create the topics that the client may create.

    The response has the configs of a new topic only if the client has DESCRIBE_CONFIGS on it.
    """
    refused: list[Any] = []
    topics = Items(Operation.CREATE, ResourceType.TOPIC, "topics")
    if not access.allows(context, Operation.CREATE, ResourceType.CLUSTER, is_logged=False):
        refused = await topics.take_denied(access, context, request)
    nothing = {"num_partitions": -1, "replication_factor": -1, "configs": None}
    reply = await topics.handle_rest(handler, context, request, refused, **nothing)
    results = []
    async for topic in paced(reply["topics"]):
        is_hidden = topic["error_code"] == ErrorCode.none and not access.allows(
            context, Operation.DESCRIBE_CONFIGS, ResourceType.TOPIC, topic["name"], is_logged=False
        )
        results.append(
            topic | nothing | {"topic_config_error_code": _TOPIC_DENIED} if is_hidden else topic
        )
    return {**reply, "topics": results}


async def delete_topics(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Delete the topics that the client may delete.

    A client that may not describe a topic does not learn whether the name exists, nor which name
    belongs to an id.
    """
    if access.allows(context, Operation.DELETE, ResourceType.CLUSTER, is_logged=False):
        return await handled(handler, context, request)
    refused: list[dict[str, Any]] = []

    def is_allowed(name: str | None, topic_id: Any) -> bool:
        known = access.topic_name(topic_id) if name is None else name
        if known is None:
            return True  # The handler refuses it.
        may_describe = _describes(access, context, known)
        if may_describe and known not in access.image.topics:
            return True  # The handler reports that the topic is unknown.
        if may_describe and access.allows(context, Operation.DELETE, ResourceType.TOPIC, known):
            return True
        shown = known if name is not None or may_describe else None
        refused.append(
            {
                "name": shown,
                "topic_id": topic_id,
                "error_code": _TOPIC_DENIED,
                "error_message": str(denied(ResourceType.TOPIC)),
            }
        )
        return False

    names = paced(request.topic_names or (), may_pause=context.holds_connection)
    request.topic_names = tuple([name async for name in names if is_allowed(name, NO_UUID)])
    topics = paced(request.topics or (), may_pause=context.holds_connection)
    request.topics = tuple([each async for each in topics if is_allowed(each.name, each.topic_id)])
    reply = await handled(handler, context, request)
    return {**reply, "responses": [*reply["responses"], *refused]}
