"""Registrations, heartbeats and requests of brokers, beyond tests/scenarios/controller."""

from __future__ import annotations

import random
import uuid

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRegistration,
    InvalidReplicaAssignment,
    UnsupportedVersion,
)
from raftlog.base.slices import at_once
from raftlog.node.core.controller.brokers import (
    decide_fence,
    decide_register,
    decide_register_controller,
    decide_unregister_controller,
)
from raftlog.node.core.controller.directories import decide_assign_replicas_to_dirs
from raftlog.node.core.controller.placement import place
from raftlog.node.core.controller.producers import decide_allocate_producer_ids
from raftlog.node.core.controller.sessions import (
    HEARTBEAT_FEATURE,
    BrokerSession,
    BrokerSessions,
    timeout_ms_of,
)
from raftlog.node.core.controller.topics import (
    check_assignment,
)
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import FeatureRange
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import (
    NO_ID,
    SETTINGS,
    applied,
    create,
    directory,
    fields,
    heartbeat,
    register,
    registration,
    three_brokers,
)


@pytest.fixture
def image() -> MetadataImage:
    return three_brokers()


class TestBrokers:
    def test_a_broker_must_support_the_finalized_features(self, image: MetadataImage) -> None:
        with pytest.raises(UnsupportedVersion, match=r"finalized version 1 of group\.version"):
            register(image, registration(4, features=registration(4).features[:1]))
        with pytest.raises(UnsupportedVersion, match=r"metadata\.version"):
            register(image, registration(4, features=()))
        new = (
            *registration(4).features,
            fields(name="new", min_supported_version=1, max_supported_version=2),
        )
        with pytest.raises(UnsupportedVersion, match="version 0 of new"):
            register(image, registration(4, features=new))
        kraft = (
            *registration(4).features,
            fields(name="kraft.version", min_supported_version=0, max_supported_version=1),
        )
        assert len(register(image, registration(4, features=kraft)).records) == 1

    def test_directories_of_another_broker(self, image: MetadataImage) -> None:
        with pytest.raises(InvalidRegistration, match="Broker 1 is already registered"):
            register(image, registration(4, log_dirs=(directory(1),)))
        with pytest.raises(InvalidRegistration, match="Reserved"):
            register(image, registration(4, log_dirs=(uuid.UUID(int=5),)))

    def test_a_new_incarnation_leaves_the_isrs_of_the_old_one(self, image: MetadataImage) -> None:
        decision = register(image, registration(2, incarnation_id=uuid.UUID(int=999)))
        after = applied(image, decision.records)
        assert all(
            2 not in each.isr and each.leader != 2 for each in after.topics["t"].partitions.values()
        )
        assert after.brokers[2].fenced
        assert after.brokers[2].epoch == image.offset == decision.reply["broker_epoch"]

    def test_the_epoch_grows_even_if_the_offset_did_not(self, image: MetadataImage) -> None:
        request = registration(2, incarnation_id=uuid.UUID(int=999))
        decision = at_once(
            decide_register(
                image,
                request,
                settings=SETTINGS,
                cluster_id="c",
                next_offset=0,
                session_alive=False,
            )
        )
        assert decision.reply["broker_epoch"] == image.brokers[2].epoch + 1

    def test_an_offline_directory_takes_its_replicas_offline(self, image: MetadataImage) -> None:
        four = applied(
            image,
            register(image, registration(4, log_dirs=(directory(4), directory(4, 1)))).records,
        )
        four = applied(four, heartbeat(four, 4).records)
        four = applied(
            four,
            create(four, "u", assignments=(fields(partition_index=0, broker_ids=(4, 1)),)).records,
        )
        topic_id = four.topics["u"].topic_id
        assert four.topics["u"].partitions[0].directories == (uuid.UUID(int=1), directory(1))
        where = (directory(4, 1), directory(1))
        four = applied(
            four, [r.PartitionChangeRecord(partition_id=0, topic_id=topic_id, directories=where)]
        )
        decision = heartbeat(four, 4, offline_log_dirs=(directory(4, 1),))
        after = applied(four, decision.records)
        assert after.brokers[4].directories == (directory(4),)
        assert not after.brokers[4].fenced
        assert after.topics["u"].partitions[0].leader == 1
        assert after.topics["u"].partitions[0].isr == (1,)
        assert heartbeat(after, 4, offline_log_dirs=(directory(4, 1),)).records == []

    def test_a_broker_with_cordoned_directories_only_gets_no_replicas(
        self, image: MetadataImage
    ) -> None:
        own = image.brokers[1].directories
        cordoned = applied(image, heartbeat(image, 1, cordoned_log_dirs=own).records)
        assert cordoned.brokers[1].cordoned == own
        assert heartbeat(cordoned, 1, cordoned_log_dirs=own).records == []
        assert all(
            1 not in replicas
            for replicas in at_once(
                place(cordoned, partitions=20, replication_factor=2, rng=random.Random(1))
            )
        )
        with pytest.raises(
            InvalidReplicaAssignment, match="broker 1, but all its log directories are cordoned"
        ):
            check_assignment(cordoned, [1, 2])
        assert (
            applied(cordoned, heartbeat(cordoned, 1, cordoned_log_dirs=()).records)
            .brokers[1]
            .takes_replicas
        )
        older = applied(image, [r.FeatureLevelRecord(name="metadata.version", feature_level=29)])
        assert heartbeat(older, 1, cordoned_log_dirs=own).records == []

    def test_fencing_a_fenced_broker_changes_nothing(self, image: MetadataImage) -> None:
        down = applied(image, at_once(decide_fence(image, 1, settings=SETTINGS)).records)
        assert not at_once(decide_fence(down, 1, settings=SETTINGS)).records
        assert not at_once(decide_fence(down, 77, settings=SETTINGS)).records

    def test_controllers_register(self, image: MetadataImage) -> None:
        listener = fields(name="CONTROLLER", host="h", port=9093, security_protocol=0)
        feature = fields(name="metadata.version", min_supported_version=7, max_supported_version=33)
        request = fields(
            controller_id=9,
            incarnation_id=NO_ID,
            zk_migration_ready=False,
            listeners=(listener,),
            features=(feature,),
        )
        after = applied(image, decide_register_controller(image, request).records)
        assert after.controllers[9].endpoints["CONTROLLER"].port == 9093
        gone = decide_unregister_controller(after, fields(controller_id=9))
        assert not applied(after, gone.records).controllers
        assert gone.reply["error_code"] == ErrorCode.none
        assert (
            decide_unregister_controller(image, fields(controller_id=9)).reply["error_code"] == 136
        )
        with pytest.raises(UnsupportedVersion):
            decide_unregister_controller(
                MetadataImage(features={"metadata.version": 32}), fields(controller_id=9)
            )

    def test_sessions(self) -> None:
        sessions = BrokerSessions()
        sessions.restart([(1, BrokerSession(5, 0, 100))])
        assert sessions.is_alive(1, now_ms=99), "no heartbeat has arrived yet"
        assert not sessions.is_held(1, now_ms=99), "no heartbeat has arrived yet"
        assert sessions.expired([1, 2], now_ms=99) == [2]
        assert sessions.expired([1], now_ms=100) == [1]
        session = sessions.touch(1, 5, now_ms=50, timeout_ms=100)
        assert sessions.is_held(1, now_ms=149)
        assert not sessions.is_held(1, now_ms=150)
        session.gone = True
        assert sessions.is_alive(1, now_ms=60)
        assert not sessions.is_held(1, now_ms=60)
        assert sessions.touch(1, 6, now_ms=70, timeout_ms=100) is not session

    @pytest.mark.parametrize(
        ("given", "interval_ms", "timeout_ms"),
        [
            # Kafka's brokers, and those of the first release.
            pytest.param({}, None, 9000, id="unknown-interval"),
            pytest.param({}, 500, 2000, id="four-intervals"),
            pytest.param({}, 100, 2000, id="lower-bound"),
            pytest.param({}, 1000, 4000, id="longer-interval"),
            pytest.param({}, 5000, 9000, id="upper-bound"),
            pytest.param(
                {"broker.session.timeout.ms": "9000"}, 500, 9000, id="long-timeout-is-set"
            ),
            pytest.param(
                {"broker.session.timeout.ms": "1000"}, 500, 1000, id="short-timeout-is-set"
            ),
        ],
    )
    def test_how_long_a_broker_may_be_silent(
        self, given: dict[str, str], interval_ms: int | None, timeout_ms: int
    ) -> None:
        required = {
            "node.id": "1",
            "controller.quorum.voters": "1@h:1",
            "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
        }
        features = {} if interval_ms is None else {HEARTBEAT_FEATURE: FeatureRange(0, interval_ms)}
        assert timeout_ms_of(features, load(overrides={**required, **given})) == timeout_ms


def test_producer_ids_run_out(image: MetadataImage) -> None:
    request = fields(broker_id=1, broker_epoch=image.brokers[1].epoch)
    spent = applied(
        image, [r.ProducerIdsRecord(broker_id=1, broker_epoch=1, next_producer_id=2**63 - 500)]
    )
    with pytest.raises(ApiError) as refused:
        decide_allocate_producer_ids(spent, request)
    assert refused.value.code is ErrorCode.unknown_server_error


def test_a_broker_reports_the_directories_of_its_replicas(image: MetadataImage) -> None:
    image = applied(
        image, register(image, registration(1, log_dirs=(directory(1), directory(1, 1)))).records
    )
    topic_id = image.topics["t"].topic_id

    def assign(
        to: uuid.UUID, *, topic: uuid.UUID = topic_id, partition_id: int = 0, broker: int = 1
    ) -> tuple[MetadataImage, ErrorCode]:
        topics = [fields(topic_id=topic, partitions=[fields(partition_index=partition_id)])]
        epoch = image.brokers[broker].epoch
        request = fields(
            broker_id=broker, broker_epoch=epoch, directories=[fields(id_=to, topics=topics)]
        )
        decision = at_once(decide_assign_replicas_to_dirs(image, request, settings=SETTINGS))
        return applied(image, decision.records), decision.reply["directories"][0]["topics"][0][
            "partitions"
        ][0]["error_code"]

    before = image.topics["t"].partitions[0]
    place = before.replicas.index(1)
    after, code = assign(directory(1, 1))
    found = after.topics["t"].partitions[0]
    assert code is ErrorCode.none
    assert found.directories[place] == directory(1, 1)
    assert (found.isr, found.leader) == (before.isr, before.leader)

    after, code = assign(directory(1, 7))  # Not one of its directories that are online.
    found = after.topics["t"].partitions[0]
    assert code is ErrorCode.none
    assert found.directories[place] == directory(1, 7)
    assert 1 not in found.isr
    assert found.leader in found.isr

    assert assign(directory(1), topic=NO_ID)[1] is ErrorCode.unknown_topic_id
    assert assign(directory(1), partition_id=99)[1] is ErrorCode.unknown_topic_or_partition
