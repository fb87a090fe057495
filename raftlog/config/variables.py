"""The settings of a node in environment variables, and those that follow from the host name of a
container.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from raftlog.config import ignored
from raftlog.config.node import KEYS, listener_key
from raftlog.config.security import SASL_MECHANISMS
from raftlog.errors import ConfigError
from raftlog.text.names import nearest

ENVIRONMENT_PREFIX: Final = "RAFTLOG_"
CLIENT_CONFIG: Final = "RAFTLOG_CLIENT_CONFIG"
HEALTH_LISTENER: Final = "RAFTLOG_HEALTH_LISTENER"
NEW_CLUSTER_AT: Final = "RAFTLOG_NEW_CLUSTER_AT"
# They stand for options of the command line, not for settings.
OF_COMMANDS: Final = (CLIENT_CONFIG, HEALTH_LISTENER, NEW_CLUSTER_AT)

# Kubernetes gives each pod such variables for each service in its namespace, such as `raftlog` and
# `raftlog-headless`. The value is part of the pattern, because RAFTLOG_PORT=9092 is a mistake.
_OF_KUBERNETES: Final = re.compile(
    r"\w+_(?:SERVICE_HOST=.*|SERVICE_PORT(?:_\w+)?=\d+|PORT=(?:tcp|udp|sctp)://.*|PORT_\d+_(?:TCP|UDP|SCTP)(?:_PROTO|_PORT|_ADDR)?=.*)"
)
_OF_LISTENER: Final = "RAFTLOG_LISTENER_NAME_"
_NUMBERED_HOST: Final = re.compile(r"[^.]+-([0-9]+)(?:\..*)?")


def variable_of(name: str) -> str:
    """Return the environment variable that sets a setting."""
    return ENVIRONMENT_PREFIX + re.sub("[.-]", "_", name).upper()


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
            options = (
                option.removeprefix(ENVIRONMENT_PREFIX).replace("_", ".").lower()
                for option in OF_COMMANDS
            )
            meant = nearest(
                variable.removeprefix(ENVIRONMENT_PREFIX), (*KEYS, *ignored.NAMES, *options)
            )
            hint = "" if meant is None else f" (did you mean {variable_of(meant)}?)"
            raise ConfigError(f"environment variable {variable} is not a setting{hint}")
        found[name] = text
    return found


def _setting_of_listener(variable: str) -> str | None:
    """Return the setting `listener.name.LISTENER.[MECHANISM.]NAME` of a variable, or None.

    The name of a listener may contain `_`.
    """
    if not variable.startswith(_OF_LISTENER):
        return None
    words = variable.removeprefix(_OF_LISTENER).lower().split("_")
    for end in range(1, len(words)):
        rest = ".".join(words[end:])
        for mechanism in map(str.lower, SASL_MECHANISMS):
            rest = rest.replace(f"{mechanism.replace('-', '.')}.", f"{mechanism}.")
        if listener_key(name := f"listener.name.{'_'.join(words[:end])}.{rest}") is not None:
            return name
    return None


def defaults_of_container(texts: Mapping[str, str], host_name: str) -> dict[str, str]:
    """Return the settings in which nodes with the same variables differ: the id from a host name
    such as raftlog-2, and the roles.

    Raises ConfigError if there is no id.
    """
    numbered = _NUMBERED_HOST.fullmatch(host_name)
    if "node.id" not in texts and numbered is None:
        raise ConfigError(
            f"the node has no id: set {variable_of('node.id')}, "
            f"or give it a host name such as raftlog-2 instead of {host_name!r}"
        )
    node_id = (
        texts["node.id"].strip()
        if numbered is None or "node.id" in texts
        else str(int(numbered[1]))
    )
    voters = [
        voter.partition("@")[0].strip()
        for voter in texts.get("controller.quorum.voters", "").split(",")
        if voter.strip()
    ]
    return {"node.id": node_id} | (
        {"process.roles": "broker"} if voters and node_id not in voters else {}
    )
