"""The entry point of the client processes that `fleet.py` starts."""

from __future__ import annotations

import json

from . import aiokafka_clients, aiokafka_copier, librdkafka_clients, librdkafka_copier
from .client_base import COPIER, LAST_COPIER, Spec, Stop


def run_client(spec: str) -> int:
    """Run the client that a Spec in JSON describes, until SIGTERM or the end of its work.

    Return the status for its process.
    """
    parsed = Spec(**json.loads(spec))
    if parsed.role in (COPIER, LAST_COPIER):
        copy = aiokafka_copier.copy if parsed.library == "aiokafka" else librdkafka_copier.copy
        return copy(parsed, Stop())
    run = aiokafka_clients.run if parsed.library == "aiokafka" else librdkafka_clients.run
    return run(parsed, Stop())
