"""The broker of a node: its replicas, coordinators, client listeners and registration.

A broker starts in two phases. `open` starts what needs no other node. `join` then:

1. waits for metadata, and registers with the controller;
2. waits until its own metadata shows that registration;
3. creates the replicas, and starts replication and the coordinators;
4. reports its logs, and waits until the controller unfences it;
5. opens the router. Until then, the requests of clients wait.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from raftlog.base.config.node import Endpoint, Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import InvalidRequest
from raftlog.base.ids import NodeId, format_uuid
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.archive_report import ArchiveReport
from raftlog.base.protocol.clocks import ClockReport
from raftlog.base.protocol.health_report import OPEN_FILES, FaultReport, HealthReport, Refusal
from raftlog.base.slices import in_slices
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.broker.cluster.dynamic_settings import DynamicSettings
from raftlog.node.broker.cluster.first_brokers import FirstBrokers
from raftlog.node.broker.cluster.internal_replicas import InternalReplicas
from raftlog.node.broker.cluster.lifecycle import BrokerLifecycle
from raftlog.node.broker.cluster.listener_watch import ListenerWatch, listener_reports
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.producer_ids import ProducerIds
from raftlog.node.broker.coordinators.groups import group_coordinators
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.coordinators.share_offsets import ShareOffsets
from raftlog.node.broker.coordinators.share_state_client import ShareStateClient
from raftlog.node.broker.coordinators.share_states import ShareCoordinators
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.broker.links.watch import LinkWatch
from raftlog.node.broker.repair.service import RepairService
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing.config import ShareConfigs
from raftlog.node.broker.sharing.dead_letters import DeadLetterWriter
from raftlog.node.broker.sharing.share_groups import ShareGroups
from raftlog.node.broker.transactions.marker_writer import MarkerWriter
from raftlog.node.broker.transactions.markers import WRITE_TXN_MARKERS, MarkerSender
from raftlog.node.broker.transactions.shared_requests import GatheredRequests, PartitionErrors
from raftlog.node.broker.transactions.verification import (
    ADD_PARTITIONS_TO_TXN,
    AddPartitions,
    TransactionVerifier,
)
from raftlog.node.core.metadata.chosen_settings import setting_features
from raftlog.node.core.metadata.features import (
    ARCHIVE_FEATURE,
    CASELESS_FEATURE,
    DISK_FEATURE_PREFIX,
    FAULTS_LEVEL,
    LOG_REPORTS_FEATURE,
    LOGIN_FEATURE_PREFIX,
    MACHINE_FEATURE_PREFIX,
    MIRROR_FEATURE,
    PROBES_FEATURE,
    REPAIR_FEATURE,
    RESTORE_POINTS_FEATURE,
    TIERS_NEW_TOPICS_FEATURE,
    TRANSACTION_VERSION,
)
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import HUNG_MS, background_hang_ms_max
from raftlog.node.core.security.broker_login import broker_login
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.apis import APIS
from raftlog.node.server.apis.acls import AclHandlers
from raftlog.node.server.apis.client_quotas import ClientQuotaHandlers
from raftlog.node.server.apis.configs import AlterConfigHandlers, ConfigHandlers
from raftlog.node.server.apis.consumer_groups import ConsumerGroupHandlers
from raftlog.node.server.apis.fetch import FetchHandlers
from raftlog.node.server.apis.find_coordinator import FindCoordinatorHandler
from raftlog.node.server.apis.groups import GroupHandlers
from raftlog.node.server.apis.links import ProbeHandler
from raftlog.node.server.apis.log_admin import LogAdminHandlers
from raftlog.node.server.apis.log_queries import LogQueryHandlers
from raftlog.node.server.apis.metadata import ClusterHandlers
from raftlog.node.server.apis.offsets import OffsetHandlers
from raftlog.node.server.apis.produce import ProduceHandler
from raftlog.node.server.apis.produce_fast_path import ProduceFastPath
from raftlog.node.server.apis.repair import UNADVERTISED, RepairHandlers
from raftlog.node.server.apis.share_consumers import ShareConsumerHandlers
from raftlog.node.server.apis.share_groups import ShareGroupHandlers
from raftlog.node.server.apis.share_states import ShareStateHandlers
from raftlog.node.server.apis.streams_groups import StreamsGroupHandlers
from raftlog.node.server.apis.telemetry import TelemetryHandlers
from raftlog.node.server.apis.tokens import TokenHandlers
from raftlog.node.server.apis.transactions import (
    ProducerIdHandlers,
    TransactionHandlers,
    TransactionMarkerHandlers,
)
from raftlog.node.server.apis.users import UserHandlers
from raftlog.node.server.apis.vanished_brokers import VanishedBrokers
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.clock.comparison import ClockComparison
from raftlog.node.server.closing import Closing, close_or_abandon
from raftlog.node.server.dispatch.api import NO_VERSION, Listeners
from raftlog.node.server.dispatch.forwarding import Forwarding
from raftlog.node.server.dispatch.isolation import StaleLookups
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.router import Router
from raftlog.node.server.dispatch.serving import make_listeners, make_router, reachable
from raftlog.node.server.features import NODE_FEATURES
from raftlog.node.server.log_reports import log_report
from raftlog.node.server.work_reports import WorkReports
from raftlog.node.storage.manager import LogManager

if TYPE_CHECKING:
    from raftlog.node.broker.archive.manager import ArchiveManager

# The longest time that a controlled shutdown waits for the controller to move leadership away.
LEAVE_TIMEOUT_MS: Final = 5_000
# In effect no limit: without a quorum, a broker keeps waiting for metadata.
METADATA_TIMEOUT_MS: Final = 2**31

logger = logging.getLogger(__name__)


class BrokerRole:
    """All parts of a node that serve clients.

    `metadata` is kept up to date by the node. Parts that use settings which change at run time
    subscribe to `dynamic`.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        cluster_id: str,
        logs: LogManager,
        metadata: MetadataFollower,
        dynamic: DynamicSettings,
        on_fatal: Callable[[str], None],
        access: Access | None,
        quotas: QuotaMeter,
        controllers: Controllers,
        clocks: ClockComparison | None,
    ) -> None:
        self._settings = settings
        self._dynamic = dynamic
        self._environment = environment
        self._cluster_id = cluster_id
        self._on_fatal = on_fatal
        self.is_refused = False  # The controller does not accept this broker any more.
        self._logs = logs
        self._clocks = clocks
        self.metadata = metadata
        node_id = settings.node_id
        self._controllers = controllers
        self.channel = ControllerChannel(
            settings, environment, client_id=f"raftlog-broker-{node_id}", controllers=controllers
        )
        self._lifecycle_channel = ControllerChannel(
            settings, environment, client_id=f"raftlog-lifecycle-{node_id}", controllers=controllers
        )
        self._links_channel = ControllerChannel(
            settings, environment, client_id=f"raftlog-links-{node_id}", controllers=controllers
        )
        self.lifecycle: BrokerLifecycle | None = None  # Created by `open`.
        self.is_stopping = False  # It still serves, but no other node's stop may count on it.

        self.replicas = ReplicaManager(
            environment, settings, logs, self.channel, node_id, on_disk_failure=on_fatal
        )
        self.repairs = RepairService(
            environment,
            lambda: dynamic.current,
            logs=logs,
            replicas=self.replicas,
            controller=self.channel,
        )
        self._first_brokers = FirstBrokers(
            settings, metadata=metadata, controllers=controllers, clock=environment.clock
        )
        self.auto_topics = AutoTopics(
            settings,
            metadata=metadata,
            channel=self.channel,
            clock=environment.clock,
            before_creating_topics=self._first_brokers.wait,
        )
        self._internal_replicas = InternalReplicas(
            settings, metadata=metadata, channel=self.channel, clock=environment.clock
        )
        self._listener_watch = ListenerWatch(node_id, metadata)
        self._create_group_services()
        self._producer_ids = ProducerIds(
            node_id=node_id, channel=self.channel, broker_epoch=lambda: logs.log_trust.broker_epoch
        )
        self._connect_transactions()
        self.archive_manager = self._new_archive_manager() if settings.archive_url else None
        self._links = self._new_link_watch()
        self._vanished = VanishedBrokers(
            lambda: dynamic.current,
            replicas=self.replicas,
            is_silent=self._links.is_silent,
            connections=lambda: chain(
                *(each.open_connections() for each in self.listeners.values())
            ),
        )
        metadata.subscribe(self._vanished.follow)

        self.router = self._router(access, quotas)
        if clocks is not None:
            self.router.is_clock_in_doubt = clocks.is_in_doubt
        broker_apis = [api for api in APIS if api.is_served_on(Listeners.BROKER)]
        quotas.attach(self.router, broker_apis, metadata)
        self.listeners = make_listeners(
            Listeners.BROKER,
            settings,
            environment,
            router=self.router,
            metadata=metadata,
            pause_ms_of=quotas.new_connection_pause_ms,
            fast_path=ProduceFastPath(
                self.replicas, environment.clock, self._produce, self.router, quotas, access
            ),
        )
        self._subscribe_to_settings()

    def _create_group_services(self) -> None:
        """Create the group and share coordinators, and the parts that serve share consumers."""
        environment = self._environment
        settings = self._settings
        metadata = self.metadata
        self.share_coordinators = ShareCoordinators(
            environment,
            settings,
            replicas=self.replicas,
            metadata=metadata,
            auto_topics=self.auto_topics,
        )
        self.share_states = ShareStateClient(
            self.share_coordinators, environment, settings, metadata
        )
        self.coordinators = group_coordinators(
            environment,
            settings,
            replicas=self.replicas,
            metadata=metadata,
            auto_topics=self.auto_topics,
            share_states=self.share_states,
        )
        self._share_configs = ShareConfigs(settings, metadata)
        self.dead_letters = DeadLetterWriter(
            environment,
            settings,
            replicas=self.replicas,
            metadata=metadata,
            controller=self.channel,
        )
        self.share_groups = ShareGroups(
            environment.clock,
            random=environment.random,
            replicas=self.replicas,
            metadata=metadata,
            states=self.share_states,
            config=self._share_configs.of,
            on_dead_letters=self.dead_letters.put_aside,
        )

    def _subscribe_to_settings(self) -> None:
        """Pass changed settings to the parts that use them, and to all outgoing connections."""
        dynamic = self._dynamic
        for reconfigure in (
            self._logs.reconfigure,
            self.replicas.reconfigure,
            self.coordinators.reconfigure,
            self.verifier.reconfigure,
            self._share_configs.reconfigure,
            *(listener.reconfigure for listener in self.listeners.values()),
        ):
            dynamic.subscribe(reconfigure)
        for part in (
            self.channel,
            self._lifecycle_channel,
            self._links_channel,
            self._marker_requests,
            self._verifications,
            self.share_states,
            self.dead_letters,
            self.replicas,
        ):
            dynamic.subscribe(part.login.reconfigure)
            part.login.cluster_id = self._cluster_id

    def _connect_transactions(self) -> None:
        """Create the transaction coordinators, and their two links to the partitions.

        Coordinators send markers to partitions. Partitions ask coordinators to verify transactions.
        """
        environment = self._environment
        settings = self._settings
        metadata = self.metadata
        self.marker_writer = MarkerWriter(self.replicas, self.coordinators)
        self._marker_requests = GatheredRequests(
            WRITE_TXN_MARKERS, environment, settings, metadata, handle=self.marker_writer.write
        )
        self.transactions = TransactionCoordinators(
            environment,
            settings,
            replicas=self.replicas,
            metadata=metadata,
            auto_topics=self.auto_topics,
            producer_ids=self._producer_ids,
            markers=MarkerSender(metadata, self._marker_requests),
        )

        def add_partitions(item: AddPartitions) -> Awaitable[PartitionErrors]:
            return self.transactions.add_partitions(
                item.transactional_id,
                item.producer,
                item.partitions,
                client_version=TRANSACTION_VERSION,
                verify_only=item.verify_only,
                waits=True,
            )

        self._verifications = GatheredRequests(
            ADD_PARTITIONS_TO_TXN, environment, settings, metadata, handle=add_partitions
        )
        self.verifier = TransactionVerifier(
            settings, metadata, environment.clock, self._verifications
        )

    def _new_link_watch(self) -> LinkWatch:
        senders = (self._marker_requests, self._verifications, self.share_states, self.dead_letters)
        return LinkWatch(
            self._environment,
            self._settings,
            replicas=self.replicas,
            controller=self._links_channel,
            takes_reports=lambda: ApiKey.RAFTLOG_REPORT_LINKS in self._lifecycle_channel.versions,
            wants_reports=lambda: self._started_lifecycle().wants_reports,
            channels=[sender.channels for sender in senders],
            on_isolation=self._set_isolated,
        )

    def may_do_without_metadata(self) -> bool:
        """True if this node's voter should stop instead of flushing, because its disk hangs.

        The metadata then stands still. Only a controller that judges disks tells this broker when
        others have taken over. Under any other one it would acknowledge writes that are then lost,
        so it is better blocked and fenced.
        """
        hangs = self.replicas.disks.hangs_at(self._settings.metadata_directory)
        return hangs and self._links.is_judged

    def _set_isolated(self, is_isolated: bool) -> None:
        self.router.stale_lookups = StaleLookups() if is_isolated else None
        self._producer_ids.is_isolated = is_isolated

    def health(self) -> HealthReport:
        """Return what keeps this broker from replicating or from delivering jobs."""
        report = self.replicas.health()
        image = self.metadata.image
        return replace(
            report,
            hung_disk=report.hung_disk if self._is_harmed_by_hang(report) else None,
            faults=tuple(
                FaultReport(
                    broker.node_id,
                    str(fault.kind),
                    format_uuid(fault.directory_id) if fault.is_of_disk else "",
                    fault.flush_ms,
                )
                for broker in image.brokers.values()
                for fault in broker.faults
            ),
            metadata_offset=image.offset,
            other_listeners=listener_reports(image, self._settings.node_id),
            unreachable_leaders={**self._links.unreachable(), **report.unreachable_leaders},
            link_silences_ms=self._links.silences_ms(),
            queues=self.share_groups.reports(),
            id_takers=self.transactions.churn.takers(),
            refusals=self._refusals(),
            unloaded_partitions=sum(each.loading_count for each in self._runtimes),
            is_stopping=self.is_stopping,
        )

    def coordinator_backlogs(self) -> list[int | None]:
        """Return the records left to replay in each coordinator partition, None if not loaded."""
        return [count for each in self._runtimes for count in each.backlogs()]

    @property
    def _runtimes(self) -> tuple[CoordinatorRuntime[Any], ...]:
        return self.coordinators, self.transactions.runtime, self.share_coordinators.runtime

    def _refusals(self) -> tuple[Refusal, ...]:
        slots = self._environment.connection_slots
        of_files = None if slots is None else slots.refusal()
        found = [] if of_files is None else [Refusal(OPEN_FILES, *of_files)]
        for listener in self.listeners.values():
            found += listener.limits.refusals()
        return tuple(sorted(found, key=lambda each: (bool(each.host), each.ago_ms)))

    def _is_harmed_by_hang(self, report: HealthReport) -> bool:
        """False for a short stall of background flushes, which a healthy disk has, too."""
        overdue_ms = background_hang_ms_max(self._settings.replica_lag_time_max_ms)
        is_isolated = self.router.stale_lookups is not None
        return is_isolated or any(
            disk.stalled_ms >= (HUNG_MS if disk.delays_writes else overdue_ms)
            for disk in report.disks
        )

    async def _archive_report(self) -> ArchiveReport:
        from raftlog.node.broker.archive.report import report

        assert self.archive_manager is not None
        return await in_slices(report(self.archive_manager))

    async def _restore_point_step(
        self, access: Access | None, context: RequestContext, name: str
    ) -> list[str]:
        """Answer the broker that records a restore point in the archive.

        Raises ApiError.
        """
        from raftlog.node.core.archive.restore_point_steps import Question

        assert self.archive_manager is not None
        if access is not None:
            access.require(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER)
        try:
            question = Question.decode(name)
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        return (await self.archive_manager.recorder.answer(question)).encode()

    def _new_archive_manager(self) -> ArchiveManager:
        # Imported here, so that a broker without an archive saves the time and the memory.
        from raftlog.node.broker.archive.manager import ArchiveManager

        archive_manager = ArchiveManager(
            self._environment,
            self._settings,
            cluster_id=self._cluster_id,
            logs=self._logs,
            replicas=self.replicas,
            metadata=self.metadata,
            auto_topics=self.auto_topics,
            controller=self.channel,
            groups=self.coordinators,
            transactions=self.transactions,
        )
        self._dynamic.subscribe(archive_manager.archive.reconfigure)
        self._dynamic.subscribe(archive_manager.channels.login.reconfigure)
        archive_manager.channels.login.cluster_id = self._cluster_id
        return archive_manager

    def _router(self, access: Access | None, quotas: QuotaMeter) -> Router:
        """Create the handlers of all APIs that a broker serves, and the router to them."""
        settings = self._settings
        environment = self._environment
        metadata = self.metadata
        archive_manager = self.archive_manager
        self.fetches = FetchHandlers(
            settings,
            replicas=self.replicas,
            metadata=metadata,
            quotas=quotas,
            access=access,
            vanished=self._vanished,
        )
        self._produce = ProduceHandler(
            self.replicas, metadata, self.verifier, access, self._vanished
        )
        self.cluster = ClusterHandlers(
            settings,
            cluster_id=self._cluster_id,
            metadata=metadata,
            auto_topics=self.auto_topics,
            rng=environment.random,
            clock=environment.clock,
            is_cut_off=lambda: self.replicas.is_cut_off,
            has_vanished=self._vanished.has_vanished,
        )
        self.telemetry = TelemetryHandlers(
            settings, metadata=metadata, clock=environment.clock, rng=environment.random
        )
        self.forwarding = forwarding = Forwarding(
            settings,
            {api.key: api for api in APIS if api.is_forwarded},
            before_creating_topics=self._first_brokers.wait,
            channel=self.channel,
            metadata=metadata,
        )
        share_offsets = ShareOffsets(
            self.coordinators,
            self.share_states,
            node_id=settings.node_id,
            metadata=metadata,
            replicas=self.replicas,
        )
        work_reports = WorkReports(self.share_groups.work_of, access)
        families = (
            AclHandlers(settings, metadata),
            AlterConfigHandlers(
                self._dynamic,
                forwarding=forwarding,
                metadata=metadata,
                access=access,
                order_archive=archive_manager.requests.obey if archive_manager else None,
            ),
            ClientQuotaHandlers(metadata),
            ConfigHandlers(
                self._dynamic,
                metadata=metadata,
                clocks=self._clocks.report if self._clocks else ClockReport,
                set_aside=self.replicas.aside.report,
                health=self.health,
                scrub=self.repairs.report,
                archive=self._archive_report if archive_manager else None,
                ask_archive=archive_manager.requests.answer if archive_manager else None,
                restore_point_step=partial(self._restore_point_step, access)
                if archive_manager
                else None,
                work=work_reports.report,
                log=partial(log_report, self.replicas.partitions, self._environment.clock),
            ),
            ConsumerGroupHandlers(
                settings, coordinators=self.coordinators, metadata=metadata, access=access
            ),
            FindCoordinatorHandler(
                self.coordinators, self.transactions.runtime, self.share_coordinators.runtime
            ),
            GroupHandlers(
                settings,
                coordinators=self.coordinators,
                share_offsets=share_offsets,
                metadata=metadata,
                access=access,
            ),
            LogAdminHandlers(
                replicas=self.replicas,
                logs=self._logs,
                files=environment.files,
                before_deletion=archive_manager.cuts.before_deletion if archive_manager else None,
            ),
            LogQueryHandlers(replicas=self.replicas),
            OffsetHandlers(
                self.coordinators,
                metadata=metadata,
                replicas=self.replicas,
                verifier=self.verifier,
                on_raised=work_reports.note_raised,
            ),
            self._produce,
            ProbeHandler(metadata),
            ProducerIdHandlers(self._producer_ids, self.transactions),
            RepairHandlers(self.replicas, self.repairs),
            ShareConsumerHandlers(
                settings,
                self.share_groups,
                replicas=self.replicas,
                metadata=metadata,
                quotas=quotas,
                access=access,
            ),
            ShareGroupHandlers(self.coordinators, share_offsets, metadata),
            ShareStateHandlers(self.share_coordinators),
            StreamsGroupHandlers(
                settings,
                coordinators=self.coordinators,
                metadata=metadata,
                auto_topics=self.auto_topics,
                access=access,
            ),
            TokenHandlers(settings, metadata=metadata, clock=environment.clock),
            TransactionHandlers(
                self.transactions, auto_topics=self.auto_topics, clock=environment.clock
            ),
            TransactionMarkerHandlers(self.marker_writer),
            UserHandlers(metadata),
            self.cluster,
            self.fetches,
            *([self.telemetry] if self.telemetry.is_served else []),
        )
        return make_router(
            Listeners.BROKER,
            APIS,
            families,
            otherwise=lambda _: forwarding.handle,
            access=access,
            quotas=quotas,
            metadata=metadata,
            controllers=self._controllers,
            is_open=False,
            identity=(self._cluster_id, settings.node_id),
            limits=lambda: {
                **forwarding.limits(self._lifecycle_channel.versions),
                **dict.fromkeys((*self.telemetry.hidden(), *UNADVERTISED), NO_VERSION),
            },
        )

    async def open(self) -> None:
        """Open the ports. The logs must be open already. Raises RaftlogError.

        Requests of clients wait until this broker serves.
        """
        for listener in self.listeners.values():
            await listener.start()
        self.lifecycle = BrokerLifecycle(
            self._settings,
            self._environment,
            channel=self._lifecycle_channel,
            metadata=self.metadata,
            cluster_id=self._cluster_id,
            directories=self._logs.directories,
            endpoints=self._advertised(),
            features=self._features(),
            incarnation_id=self._logs.log_trust.incarnation_id,
            on_registered=self.replicas.registered,
            closed_in=self._logs.closed_in,
            on_predecessor=self.replicas.missing.note_predecessor,
            wants_fence=lambda: (
                self.replicas.fence_requests.is_wanted(is_judged=self._links.is_judged)
                or self._listener_watch.wants_fence
            ),
            on_fatal=self._must_stop,
        )
        self.replicas.missing.are_logs_compared = lambda: (
            ApiKey.RAFTLOG_REPORT_LOG_ENDS in self._lifecycle_channel.versions
        )
        self.replicas.set_cut_off_check(self.lifecycle.is_cut_off)
        self.replicas.on_directory_failure = self.lifecycle.directory_failed
        self._dynamic.subscribe(self.lifecycle.reconfigure)

    def _features(self) -> Mapping[str, tuple[int, int]]:
        """Return the features with which this broker registers, with their ranges of levels."""
        names = [
            LOG_REPORTS_FEATURE,
            REPAIR_FEATURE,
            MIRROR_FEATURE,
        ]
        if any(directory.ignores_case for directory in self._logs.directories):
            names.append(CASELESS_FEATURE)
        if self.archive_manager is not None:
            names.append(ARCHIVE_FEATURE)
            if not self._settings.archive_read_only:
                names.append(RESTORE_POINTS_FEATURE)
            if self._settings.log_remote_storage_enable and not self._settings.archive_read_only:
                names.append(TIERS_NEW_TOPICS_FEATURE)
        if machine := self._dynamic.static.broker_machine:
            names.append(MACHINE_FEATURE_PREFIX + machine)
        static = self._dynamic.static
        names += setting_features(static)
        if static.log_flush_shared_disk and static.log_flush_interval_messages == 1:
            names.append(DISK_FEATURE_PREFIX + static.log_flush_shared_disk)
        if (login := broker_login(static)) is not None:
            names.append(LOGIN_FEATURE_PREFIX + str(login))
        return {**NODE_FEATURES, **dict.fromkeys(names, (0, 1)), PROBES_FEATURE: (0, FAULTS_LEVEL)}

    def _must_stop(self, reason: str) -> None:
        """Freeze the replicas and fail the node, because the controller has refused this broker."""
        self.is_refused = True
        self.replicas.freeze()
        self._on_fatal(reason)

    async def join(self, *, waits_for_quorum: bool = False) -> None:
        """Register this broker and begin to serve. The module's docstring lists the steps.

        Raises RegistrationRefused, or RequestTimedOut if no controller registers this broker in
        time.
        """
        lifecycle = self._started_lifecycle()
        await self.metadata.wait_for(
            lambda image: image.offset > 0 and bool(image.features), timeout_ms=METADATA_TIMEOUT_MS
        )

        # The inventories get this process's incarnation id before it registers. Otherwise, after a
        # crash, the directories would not know the registration, and would look like stale clones.
        await self._logs.log_trust.save()
        lifecycle.start()
        await lifecycle.wait_until_registered(waits_for_quorum=waits_for_quorum)
        await self.metadata.wait_for(self._shows_registration, timeout_ms=METADATA_TIMEOUT_MS)
        if self._clocks is not None:
            # The following steps can write timestamps, so the time must be checked first.
            await self._clocks.wait_for_majority()

        # Find out what the directories have lost, before any replica leads or follows.
        await self.replicas.missing.take_stock(self.metadata.image, self._settings)
        await self.replicas.aside.check_futures(self.metadata.image)
        # The image may have changed during the awaits above. There is no await between applying it
        # and subscribing, so the replicas miss no change.
        self.replicas.apply_metadata(self.metadata.image, None)
        self.metadata.subscribe(self.replicas.apply_metadata)
        await self.replicas.wait_until_created()

        self.replicas.start()
        self.repairs.start()
        self.transactions.runtime.share_load_order(self.coordinators)
        self.share_coordinators.runtime.share_load_order(self.coordinators)
        self.coordinators.start()
        self.transactions.runtime.start()
        self.share_coordinators.start()
        self.share_groups.start()

        # Partitions that wait for this broker's logs get their leaders when it is unfenced.
        await self.replicas.reports.update()
        lifecycle.ready_to_serve()
        await lifecycle.wait_until_unfenced()
        # Unfencing has just made this broker the leader of many partitions.
        await self.replicas.wait_until_created()

        self.router.open()
        self._links.start()
        if self.archive_manager is not None:
            self.archive_manager.start()
        logger.info(
            "broker %d accepts requests on %s",
            self._settings.node_id,
            ", ".join(map(str, self._advertised())),
        )

    def controller_is(self, node_id: NodeId) -> None:
        """Take note of the quorum's new leader, which is NO_NODE if there is none."""
        self.channel.controller_is(node_id)
        self._links_channel.controller_is(node_id)
        if self.lifecycle is not None:
            self.lifecycle.controller_is(node_id)

    @property
    def is_serving(self) -> bool:
        return self.router.is_open

    async def leave(self) -> None:
        """Hand over leadership before a stop, if controlled.shutdown.enable is set.

        Takes up to LEAVE_TIMEOUT_MS.
        """
        await self.share_groups.leave()
        if (
            self.lifecycle is not None
            and self.is_serving
            and self._settings.controlled_shutdown_enable
        ):
            await self.lifecycle.leave(timeout_ms=LEAVE_TIMEOUT_MS)

    async def close(self, closing: Closing) -> None:
        """Stop all parts. The node closes the logs."""
        self.replicas.space.stop_waiting()
        # The listeners close first, so that no request reaches a part that is already closed.
        steps: list[tuple[str, Callable[[], Awaitable[object]]]] = [
            (f"listener {name}", listener.close) for name, listener in self.listeners.items()
        ]
        if self.archive_manager is not None:
            steps.append(("tiered storage", self.archive_manager.close))
        steps += [
            ("links to other brokers", self._links.close),
            ("topics on demand", self.auto_topics.close),
            ("replicas of internal topics", self._internal_replicas.close),
            ("share groups", self.share_groups.close),
            ("dead letters", self.dead_letters.close),
            ("group coordinators", self.coordinators.close),
            ("transaction coordinators", self.transactions.runtime.close),
            ("share coordinators", self.share_coordinators.close),
            ("connections to share coordinators", self.share_states.close),
            ("transaction markers", self._marker_requests.close),
            ("questions about transactions", self._verifications.close),
            ("repairs", partial(close_or_abandon, self.repairs)),
            ("replicas", partial(close_or_abandon, self.replicas)),
        ]
        if self.lifecycle is not None:
            steps.append(("heartbeats", self.lifecycle.close))
        await closing.take(
            *steps,
            ("heartbeat connection", self._lifecycle_channel.close),
            ("connection for link reports", self._links_channel.close),
            ("controller connection", self.channel.close),
        )

    def _started_lifecycle(self) -> BrokerLifecycle:
        assert self.lifecycle is not None, "join before open"
        return self.lifecycle

    def _shows_registration(self, image: MetadataImage) -> bool:
        lifecycle = self._started_lifecycle()
        broker = image.brokers.get(self._settings.node_id)
        # If the broker had to register again, the image may have the new epoch before it does.
        return (
            broker is not None
            and broker.incarnation_id == lifecycle.incarnation_id
            and broker.epoch >= lifecycle.broker_epoch
        )

    def _advertised(self) -> list[Endpoint]:
        return reachable(self._settings.advertised_endpoints, self.listeners)
