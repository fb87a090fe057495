"""The shop, its cluster and its surroundings: all that an event can use."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Final

from tests.waiting import PATIENCE, WAIT_S

from .costs import Meter
from .health import Cause, Health
from .keyed_topics import KeyedTopics
from .machines import ShopCluster
from .programs import BILLING
from .shop import Shop
from .warehouse import Warehouse

REPEATED_DIAGNOSES: Final = 2
QUIET_AGAIN_S: Final = 15 * PATIENCE  # How long a finding may outlast its cause.


class World(Shop):
    """Starts the cluster and the payment service, but not the shop. `stack` ends all of them."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: Path,
        cluster: ShopCluster,
        *,
        ports: Sequence[int],
        seed: int,
    ) -> None:
        self.cluster = stack.enter_context(cluster)
        cluster.start()
        cluster.wait_ready()
        super().__init__(
            stack,
            directory,
            settings=cluster.client_settings,
            admin_config=cluster.admin_config,
            app_config=cluster.app_config,
            ports=ports,
            seed=seed,
        )
        if cluster.has_older_release():
            # The workers are of this release, and `raftlog docs changelog` asks for this.
            self.cluster.run("raftlog acls allow app describe-configs alter-configs -g", BILLING)

        self.random = Random(seed)
        self.keyed_topics = KeyedTopics(self.settings, timeout_s=WAIT_S)
        self.warehouse = Warehouse(self.admin, self.keyed_topics, self.random)
        self.meter = Meter(self.cluster, self.programs)
        self.health = stack.enter_context(Health(self.admin, self.cluster, directory))

    @contextlib.contextmanager
    def trouble(self, *causes: Cause) -> Iterator[None]:
        """Let the doctor name these causes, from now until the answers are right again."""
        self.health.set_causes(*causes)
        yield
        self.settle()
        self.wait(
            lambda: not any(map(self.health.names, causes)), "doctor to be quiet", QUIET_AGAIN_S
        )
        self.health.set_causes()

    def expect_finding(self, cause: Cause, *, saying: str = "") -> None:
        """Wait until the doctor names the cause, and check that it keeps doing so."""
        what = f"doctor to say {saying or cause.pattern!r}"
        self.wait(lambda: self.health.names(cause, saying=saying), what)
        for _ in range(REPEATED_DIAGNOSES):
            assert self.health.names(cause), f"doctor has stopped saying {cause.pattern!r}"

    def recount(self) -> None:
        super().recount()
        self.keyed_topics.check()
