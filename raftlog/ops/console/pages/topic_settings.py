"""The configs of a topic, with their documentation, and the form that changes them."""

from __future__ import annotations

from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.text.display import duration_text, size_text
from raftlog.clients.admin.config_losses import archived_losses, record_losses
from raftlog.clients.admin.configs import Config, ConfigAdmin, plain_documentation
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import (
    DELETE,
    SET,
    TOPIC,
    Change,
    Resource,
    config_values,
    value_of,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..page import cluster_of, done, form_of, if_possible, path_part, render
from ..shown import check_unchanged, fingerprint, topic_ids
from .topic_changes import check_policy, contents_of, with_units

NO_LIMIT: Final = 2**63 - 1


async def settings(request: Request) -> Response:
    name = request.path_params["topic"]
    rows = await cluster_of(request).known(("settings", name), configs_of, name)
    search = request.query_params.get("search", "").strip().lower()
    shown = [row for row in rows if search in row["name"] or search in row["documentation"].lower()]
    contents = await if_possible(cluster_of(request).ask(contents_of, name))
    return render(
        request,
        "pages/topic_settings.html",
        topic={"topic": name},
        chosen=[row for row in shown if row["source"] == TOPIC],
        others=[row for row in shown if row["source"] != TOPIC],
        search=search,
        contents=contents,
    )


async def change(request: Request) -> Response:
    """Set a config, or return it to its default. Raises ClientError.

    If that gives up records, the user must first confirm by typing the name of the topic.
    """
    fields = await form_of(request)
    topic = request.path_params["topic"]
    name = fields.get("name", "")
    value = (
        None if fields.get("action") == "reset" else value_of(name, fields.get("value", "").strip())
    )
    configs, unset = ({}, [name]) if value is None else ({name: value}, [])
    check_policy(configs)
    path = f"/topics/{path_part(topic)}/settings"
    if fields.get("confirm", "").strip() == topic:
        present = await cluster_of(request).ask(state_of, topic)
        check_unchanged(fields.get("shown"), present, f"{topic} was replaced or reconfigured")
    else:
        wanted = Change(name, DELETE if value is None else SET, value)
        if losses := await cluster_of(request).ask(losses_of, topic, wanted):
            return render(
                request,
                "pages/confirm_setting.html",
                topic={"topic": topic},
                change=wanted,
                losses=losses,
                shown=await cluster_of(request).ask(state_of, topic),
                status=409,
            )
    failed: dict[str, ClientError] = {}
    remarks: list[str] = []
    await cluster_of(request).do(
        lambda brokers: connect(ConfigAdmin, brokers, warn=remarks.append).alter_configs(
            TOPIC, topic, configs=configs, unset=unset, on_error=failed.__setitem__
        )
    )
    if failed:
        return done(path, problem=f"{name}: {with_units(failed[topic])}")
    notice = f"{name} has its default again" if value is None else f"{name} is {value}"
    return done(path, "; ".join((notice, *remarks)))


def losses_of(brokers: Brokers, topic: str, wanted: Change) -> list[str]:
    """Return the lines that say what a change gives up. Raises ClientError."""
    resources = [Resource(TOPIC, topic)]
    return [
        *archived_losses(brokers, resources, [wanted]),
        *record_losses(brokers, resources, [wanted]),
    ]


def configs_of(brokers: Brokers, name: str) -> list[dict[str, Any]]:
    """Return the rows of the page. Raises ClientError."""
    admin = connect(ConfigAdmin, brokers)
    found = admin.describe_configs(TOPIC, name, with_documentation=True).values()
    return [
        vars(config)
        | {
            "documentation": plain_documentation(config.documentation or ""),
            "meaning": meaning(config),
        }
        for config in found
    ]


def state_of(brokers: Brokers, topic: str) -> str:
    """Return the fingerprint of a topic's id and configs. Raises ClientError.

    It leaves out the records, because a config applies to later records too.
    """
    configs = config_values(brokers, Resource(TOPIC, topic))
    return fingerprint(topic_ids(brokers, [topic]), sorted(configs.items()))


def meaning(config: Config) -> str:
    """Return a long number in a readable unit, such as `7d 0h`. Returns "" for other values."""
    value = str(config.value)
    if config.type not in ("int", "long") or len(value) < 4:
        return ""
    if int(value) == NO_LIMIT:
        return "no limit"
    if config.name.endswith(".ms"):
        return duration_text(int(value) / 1000)
    return size_text(int(value)) if config.name.endswith(".bytes") else ""


ROUTES: Final = (
    Route("/topics/{topic}/settings", settings),
    Route("/topics/{topic}/settings", change, methods=["POST"]),
)
