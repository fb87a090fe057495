"""The controller of a node: its member of the metadata quorum, its state machine and listeners.

A new metadata log begins with the records of `bootstrap.checkpoint`. After a restore, that file
also has the restored topics. They are removed from it once the log has them, so that a later loss
of the log can't bring back outdated topics.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import NodeId
from raftlog.node.broker.cluster.dynamic_settings import DynamicSettings
from raftlog.node.controller.controller import Controller
from raftlog.node.controller.history import History
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import SUPPORTED_FEATURES, bootstrap_records
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.quorum.disk.snapshots import (
    BOOTSTRAP_FILE,
    read_bootstrap_checkpoint,
    write_bootstrap_checkpoint,
)
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.quorum.peers.handshake import Replaced
from raftlog.node.quorum.quorum import Leadership, Quorum
from raftlog.node.server.apis import APIS
from raftlog.node.server.apis.acls import AclHandlers
from raftlog.node.server.apis.brokers import BrokerHandlers
from raftlog.node.server.apis.clocks import ClockHandlers
from raftlog.node.server.apis.configs import ConfigHandlers
from raftlog.node.server.apis.controllers import ControllerHandlers
from raftlog.node.server.apis.features import FeatureHandlers
from raftlog.node.server.apis.history import HistoryHandler
from raftlog.node.server.apis.links import LinkReportHandler
from raftlog.node.server.apis.partitions import ElectionHandlers
from raftlog.node.server.apis.quorum import MetadataLogHandlers
from raftlog.node.server.apis.users import UserHandlers
from raftlog.node.server.apis.voters import VoterHandlers
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.closing import Closing
from raftlog.node.server.controller_registration import Registrar
from raftlog.node.server.dispatch.api import Listeners
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.serving import decide_by, make_listeners, make_router, reachable

# The records that stay in `bootstrap.checkpoint` when the restored topics are removed from it.
KEPT_AFTER_RESTORE: Final = (
    r.FeatureLevelRecord,
    r.UserScramCredentialRecord,
    r.AccessControlEntryRecord,
)

logger = logging.getLogger(__name__)


class ControllerRole:
    """All parts of a node that take part in the metadata quorum."""

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        cluster_id: str,
        dynamic: DynamicSettings,
        on_fatal: Callable[[str], None],
        on_leader: Callable[[NodeId], None],
        access: Access | None,
        quotas: QuotaMeter,
        controllers: Controllers,
        directory_id: uuid.UUID,
    ) -> None:
        """`on_leader` is called with the leader of the quorum, or with NO_NODE if there is none."""
        self._settings = settings
        self._environment = environment
        self._on_leader = on_leader
        self._on_fatal = on_fatal
        # True if the other voters know a newer metadata log of this node.
        self.is_refused = False
        self._is_restore_done = False
        self.controller = Controller(
            settings, environment, cluster_id=cluster_id, on_leadership=self._leadership_changed
        )
        self.quorum = Quorum(
            settings=settings,
            environment=environment,
            cluster_id=cluster_id,
            state_machine=self.controller,
            on_fatal=self._quorum_stopped,
            directory_id=directory_id,
        )
        self.controller.attach(self.quorum)
        self.quorum.on_voters(controllers.use)

        self._log_handlers = MetadataLogHandlers(
            settings, quorum=self.quorum, cluster_id=cluster_id, clock=environment.clock
        )
        self.clocks = ClockHandlers(environment.clock)
        self.history = History(self.quorum, self.controller)
        forwarded = {api.key for api in APIS if api.is_forwarded}
        envelopes = ControllerHandlers(
            self.controller, controllers=controllers, cluster_id=cluster_id, forwarded=forwarded
        )
        families = (
            AclHandlers(settings, self.controller),
            BrokerHandlers(self.controller),
            self.clocks,
            HistoryHandler(self.history, quorum=self.quorum, cluster_id=cluster_id, access=access),
            LinkReportHandler(self.controller),
            ElectionHandlers(self.controller),
            FeatureHandlers(settings, controller=self.controller, quorum=self.quorum),
            VoterHandlers(
                settings, controller=self.controller, quorum=self.quorum, cluster_id=cluster_id
            ),
            ConfigHandlers(dynamic, metadata=self.controller),
            envelopes,
            self._log_handlers,
            UserHandlers(self.controller),
        )
        self.router = make_router(
            Listeners.CONTROLLER,
            APIS,
            families,
            otherwise=decide_by(self.controller, settings, environment),
            access=access,
            quotas=quotas,
            metadata=self.controller,
            controllers=controllers,
            identity=(cluster_id, settings.node_id),
        )
        envelopes.route(self.router)
        self.listeners = make_listeners(
            Listeners.CONTROLLER,
            settings,
            environment,
            router=self.router,
            metadata=self.controller,
        )

        self._registrar = Registrar(
            settings, environment, image=lambda: self.controller.image, controllers=controllers
        )
        dynamic.subscribe(self._registrar.reconfigure_login)
        for listener in self.listeners.values():
            dynamic.subscribe(listener.reconfigure)

    @property
    def is_active(self) -> bool:
        return self.controller.is_active

    async def start(self) -> None:
        """Open the ports, recover the metadata log, and join the quorum. Raises RaftlogError."""
        self.quorum.heal_bootstrap()
        self.controller.bootstrap = _bootstrap(self._settings, self._environment)
        # Topics in the bootstrap records come from a restore.
        if any(isinstance(record, r.TopicRecord) for record in self.controller.bootstrap):
            self.controller.subscribe(self._forget_restored)
        for listener in self.listeners.values():
            await listener.start()
        await self.quorum.start()
        own_endpoints = [
            endpoint for endpoint in self._settings.endpoints if endpoint.listener in self.listeners
        ]
        self._registrar.start(reachable(own_endpoints, self.listeners))

    async def close(self, closing: Closing) -> None:
        """Stop the controller, leave the quorum, close the listeners."""
        self.history.close()
        await closing.take(
            ("registration", self._registrar.close),
            ("controller", self.controller.close),
            ("quorum", self.quorum.close),
            *((f"listener {name}", listener.close) for name, listener in self.listeners.items()),
        )

    def _forget_restored(self, image: MetadataImage, _: MetadataDelta) -> None:
        """Take the topics of a restore out of `bootstrap.checkpoint` once the log has them.

        After a loss of the log, they would be outdated.
        """
        # An image without features shows that the log does not have the bootstrap records yet.
        if self._is_restore_done or not image.features:
            return
        self._is_restore_done = True
        begin, *records, end = self.controller.bootstrap
        kept = [record for record in records if isinstance(record, KEPT_AFTER_RESTORE)]
        self.controller.bootstrap = [begin, *kept, end]
        try:
            write_bootstrap_checkpoint(
                self._environment.files,
                self._settings.metadata_directory,
                [r.encode(record) for record in kept],
            )
        except StorageError as error:
            logger.warning(
                "%s keeps the restored topics until the next start: %s", BOOTSTRAP_FILE, error
            )

    def _quorum_stopped(self, error: BaseException) -> None:
        self.is_refused = isinstance(error, Replaced)
        self._on_fatal(f"the metadata quorum stopped on this node: {error}")

    def _leadership_changed(self, leadership: Leadership) -> None:
        self._log_handlers.leadership_changed()
        self._registrar.leader_is(leadership.leader_id)
        self._on_leader(leadership.leader_id)


def _bootstrap(settings: Settings, environment: Environment) -> list[r.MetadataRecord]:
    """Return the first records of a new metadata log, from `bootstrap.checkpoint`.

    Create that file if it is missing. Raises StorageError if it is damaged, or if this release does
    not support its metadata.version.
    """
    files = environment.files
    directory = settings.metadata_directory
    values = read_bootstrap_checkpoint(files, directory)
    if not values:
        begin, *records, end = bootstrap_records()
        write_bootstrap_checkpoint(
            files,
            directory,
            [r.encode(record) for record in records],
            now_ms=environment.clock.wall_ms(),
        )
        return [begin, *records, end]
    begin, *_, end = bootstrap_records()
    return [begin, *filter(_is_supported, map(r.decode, values)), end]


def _is_supported(record: r.MetadataRecord) -> bool:
    """False for a feature level that this release does not support.

    Raises StorageError if that feature is metadata.version, which can't be ignored.
    """
    if not isinstance(record, r.FeatureLevelRecord):
        return True
    low, high = SUPPORTED_FEATURES.get(record.name, (0, 0))
    if low <= record.feature_level <= high:
        return True
    problem = (
        f"{BOOTSTRAP_FILE} sets {record.name} to {record.feature_level}, "
        f"but this release supports {low} to {high}"
    )
    if record.name == r.METADATA_VERSION_FEATURE:
        raise StorageError(problem)
    logger.warning("%s; ignoring it", problem)
    return False
