"""Connects the declared APIs with their handlers, and with the listeners.

A node has one router for its broker listeners, and one for its controller listeners.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from inspect import signature

from raftlog.base.config.node import Endpoint, Settings
from raftlog.base.environment import Environment
from raftlog.base.ids import NodeId
from raftlog.base.protocol.acls import ResourceType
from raftlog.base.protocol.apis import api_name
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.controller.controller import Controller
from raftlog.node.controller.decisions import confirmed
from raftlog.node.core.controller.tokens import TokenContext
from raftlog.node.network.connection import FastPath, RequestContext
from raftlog.node.network.listener import Listener
from raftlog.node.network.memory_budget import MemoryBudget
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.answers import Handler, RawHandler, Reply
from raftlog.node.server.audit import requester_of
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.needs import Rule, guarded, rule_of
from raftlog.node.server.dispatch.api import Api, HasImage, Listeners, handlers_of
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.router import Check, Router, allow
from raftlog.node.server.features import describe_features


def make_router(
    listener: Listeners,
    apis: Iterable[Api],
    families: Iterable[object],
    *,
    otherwise: Callable[[Api], Handler | RawHandler],
    access: Access | None,
    quotas: QuotaMeter,
    metadata: HasImage,
    controllers: Controllers,
    is_open: bool = True,
    limits: Callable[[], Mapping[int, tuple[int, int]]] = dict,
    identity: tuple[str, NodeId] | None = None,
) -> Router:
    """Return a router for the APIs that are served on this kind of listener.

    The handlers are the `@answers` methods of the objects in `families`. `otherwise` returns the
    handler for an API of the active controller that has no such method. On a broker, that is a raw
    handler that forwards the request. On a controller, it is a handler that decides it.

    Raises AssertionError if an API has no handler and is not optional.
    """
    methods = {api: method for family in families for api, method in handlers_of(family).items()}
    handlers: dict[int, Handler] = {}
    raw: dict[int, RawHandler] = {}
    rules: dict[int, Rule] = {}
    served = [api for api in apis if api.is_served_on(listener)]
    for api in served:
        is_forwarded = listener is Listeners.BROKER and api.is_forwarded
        method = methods.get(api)
        if method is None and (is_forwarded or api.decided_by is not None):
            method = otherwise(api)
        if method is None:
            assert api.is_optional, f"nothing answers {api_name(api.key)}"
            continue
        if is_forwarded:  # The controller checks the permissions.
            raw[api.key] = method
            continue
        rules[api.key] = rule_of(api.needs)
        if api.is_raw:
            raw[api.key] = method
        else:
            # Authorization comes first, so that denied topics do not use up the mutation quota.
            handlers[api.key] = guarded(quotas.limited(api, method), rules[api.key], access)
    return Router(
        handlers,
        raw,
        {api.key: api.versions for api in served if api.is_advertised},
        features=lambda: describe_features(
            metadata.image, kraft_version=controllers.voters.kraft_version
        ),
        check=_check_cluster(rules, access),
        is_open=is_open,
        limits=limits,
        identity=identity,
    )


def make_listeners(
    kind: Listeners,
    settings: Settings,
    environment: Environment,
    *,
    router: Router,
    metadata: MetadataFollower | Controller,
    pause_ms_of: Callable[[str], int] = lambda host: 0,
    fast_path: FastPath | None = None,
) -> dict[str, Listener]:
    """Return this node's listeners of that kind by their names.

    They pass all requests to the router.
    """
    # A controller's listeners have no budget, because the quorum and heartbeats must never wait.
    budget = None
    if kind is Listeners.BROKER:
        budget = MemoryBudget(settings.queued_max_request_bytes, environment.memory_bytes)
    listeners = {
        endpoint.listener: Listener(
            environment.network,
            endpoint.host,
            endpoint.port,
            router.dispatch,
            listener_name=endpoint.listener,
            settings=settings,
            metadata=lambda: metadata.image,
            wall_ms=environment.clock.wall_ms,
            pause_ms_of=pause_ms_of,
            fast_path=fast_path,
            slots=environment.connection_slots,
            budget=budget,
        )
        for endpoint in settings.endpoints
        if (endpoint.listener in settings.controller_listener_names)
        == (kind is Listeners.CONTROLLER)
    }
    for listener in listeners.values():
        metadata.subscribe(listener.follow)
    return listeners


def reachable(endpoints: Iterable[Endpoint], listeners: Mapping[str, Listener]) -> list[Endpoint]:
    """Return the endpoints in the form in which other machines can connect to them.

    An empty host becomes this machine's name, and port 0 the listener's actual port.
    """
    return [
        endpoint._replace(
            host=endpoint.host or socket.getfqdn(),
            port=endpoint.port or listeners[endpoint.listener].port,
        )
        for endpoint in endpoints
    ]


def _check_cluster(rules: Mapping[int, Rule], access: Access | None) -> Check:
    """Return a check of requests that need a permission for the cluster.

    It raises ClusterAuthorizationFailed.
    """
    if access is None:
        return allow
    operations = {key: rule.cluster for key, rule in rules.items() if rule.cluster is not None}

    def check(context: RequestContext) -> None:
        operation = operations.get(context.api_key)
        if operation is not None:
            access.require(context, operation, ResourceType.CLUSTER)

    return check


def decide_by(
    controller: Controller, settings: Settings, environment: Environment
) -> Callable[[Api], Handler]:
    """Return a factory of handlers for the APIs that have `decided_by`.

    Each handler submits the API's decider to the controller, with the arguments that it asks for.
    """

    def handler_of(api: Api) -> Handler:
        decide = api.decided_by
        assert decide is not None

        wanted = signature(decide).parameters.keys()
        assert wanted <= {"image", "request", "settings", "rng", "context"}, (
            f"{api_name(api.key)} is decided by a function with other parameters"
        )

        def handle(context: RequestContext, request: Fields) -> Reply:
            sender = TokenContext(context.principal, settings, environment.clock.wall_ms())
            known = {"settings": settings, "rng": environment.random, "context": sender}
            deciding = partial(
                decide, request=request, **{name: known[name] for name in known.keys() & wanted}
            )
            # A change that needs no record must still be confirmed by a commit: a deposed
            # controller could otherwise report success from its stale image. Authorization has
            # removed the denied items by now, so the list of items may be empty.
            is_change = (
                api.states
                and getattr(request, api.states)
                and not getattr(request, "validate_only", False)
            )
            # The APIs that brokers do not forward are those between nodes.
            by = requester_of(context) if api.is_forwarded else None
            return controller.submit(partial(confirmed, deciding) if is_change else deciding, by=by)

        return handle

    return handler_of
