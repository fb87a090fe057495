"""Finds a node's settings in environment variables and in the host name of a container."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from raftlog.base.config import ignored
from raftlog.base.config.node import KEYS, listener_key
from raftlog.base.config.security import SASL_MECHANISMS
from raftlog.base.errors import ConfigError
from raftlog.base.text.names import nearest

ENVIRONMENT_PREFIX: Final = "RAFTLOG_"
CLIENT_CONFIG: Final = "RAFTLOG_CLIENT_CONFIG"
HEALTH_LISTENER: Final = "RAFTLOG_HEALTH_LISTENER"
HTTP_SECRET: Final = "RAFTLOG_HTTP_SECRET"
METRICS_PASSWORD: Final = "RAFTLOG_METRICS_PASSWORD"
NEW_CLUSTER_AT: Final = "RAFTLOG_NEW_CLUSTER_AT"
# These variables stand for command-line options, not for settings.
OF_COMMANDS: Final = (CLIENT_CONFIG, HEALTH_LISTENER, HTTP_SECRET, METRICS_PASSWORD, NEW_CLUSTER_AT)

# Kubernetes gives each pod such variables for each service in its namespace, such as `raftlog` and
# `raftlog-headless`. The value is part of the pattern, because RAFTLOG_PORT=9092 is a mistake.
_OF_KUBERNETES: Final = re.compile(
    r"\w+_(?:SERVICE_HOST=.*|SERVICE_PORT(?:_\w+)?=\d+|PORT=(?:tcp|udp|sctp)://.*"
    r"|PORT_\d+_(?:TCP|UDP|SCTP)(?:_PROTO|_PORT|_ADDR)?=.*)"
)
_OF_LISTENER: Final = "RAFTLOG_LISTENER_NAME_"
_NUMBERED_HOST: Final = re.compile(r"[^.]+-(?P<number>[0-9]+)(?:\..*)?")


def variable_of(name: str) -> str:
    """Return the environment variable that sets a setting."""
    return ENVIRONMENT_PREFIX + name.replace(".", "_").replace("-", "_").upper()


def settings_in(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in the variables, by their names.

    Raises ConfigError for a RAFTLOG_… variable that has no meaning.
    """
    by_variable = {variable_of(name): name for name in (*ignored.NAMES, *KEYS)}
    found = {}
    for variable, text in environ.items():
        if (
            not variable.startswith(ENVIRONMENT_PREFIX)
            or variable in OF_COMMANDS
            or _OF_KUBERNETES.fullmatch(f"{variable}={text}")
        ):
            continue
        name = by_variable.get(variable) or _setting_of_listener(variable)
        if name is None:
            hint = _spelling_hint(variable)
            raise ConfigError(f"environment variable {variable} is not a setting{hint}")
        found[name] = text
    return found


def _spelling_hint(variable: str) -> str:
    options = (
        option.removeprefix(ENVIRONMENT_PREFIX).replace("_", ".").lower() for option in OF_COMMANDS
    )
    meant = nearest(variable.removeprefix(ENVIRONMENT_PREFIX), (*KEYS, *ignored.NAMES, *options))
    return "" if meant is None else f" (did you mean {variable_of(meant)}?)"


def _setting_of_listener(variable: str) -> str | None:
    """Return the setting `listener.name.LISTENER.[MECHANISM.]NAME` of a variable, or None.

    The name of a listener may contain `_`.
    """
    if not variable.startswith(_OF_LISTENER):
        return None
    words = variable.removeprefix(_OF_LISTENER).lower().split("_")
    # Try each word as the end of the listener's name.
    for end in range(1, len(words)):
        rest = ".".join(words[end:])
        # Restore the hyphens in a mechanism's name, such as scram-sha-256.
        for mechanism in map(str.lower, SASL_MECHANISMS):
            rest = rest.replace(f"{mechanism.replace('-', '.')}.", f"{mechanism}.")
        name = f"listener.name.{'_'.join(words[:end])}.{rest}"
        if listener_key(name) is not None:
            return name
    return None


def defaults_of_container(texts: Mapping[str, str], host_name: str) -> dict[str, str]:
    """Return the defaults of node.id and process.roles for a node in a container.

    Such nodes share their variables. The id comes from a host name such as raftlog-2. If there are
    voters and the node is not one of them, it is only a broker. Raises ConfigError if there is no
    id.
    """
    numbered = _NUMBERED_HOST.fullmatch(host_name)
    if "node.id" not in texts and numbered is None:
        raise ConfigError(
            f"the node has no id: set {variable_of('node.id')}, "
            f"or give it a host name such as raftlog-2 instead of {host_name!r}"
        )
    if numbered is None or "node.id" in texts:
        node_id = texts["node.id"].strip()
    else:
        node_id = str(int(numbered["number"]))

    voters = texts.get("controller.quorum.voters", "").split(",")
    voter_ids = [voter.partition("@")[0].strip() for voter in voters if voter.strip()]
    defaults = {"node.id": node_id}
    if voter_ids and node_id not in voter_ids:
        defaults["process.roles"] = "broker"
    return defaults
