"""Kafka's settings that have no effect in raftlog.

They are accepted, stored and returned, so that Kafka's files and tools work.

NAMES has broker settings of Kafka 4.4, and topic configs, which a broker also accepts. Source: the
ConfigDef of KafkaConfig.

FORMER has the settings of older releases, which Kafka 4.4 also ignores. Source: the documentation
of Kafka 2.0 to 3.9.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from raftlog.base.config.types import ConfigType, SettingKey, UpdateMode

# A name ends with * if the setting can be changed at run time, and with ! if it is a secret.
_NAMES: Final = """
alter.config.policy.class.name alter.log.dirs.replication.quota.window.num
alter.log.dirs.replication.quota.window.size.seconds background.threads* broker.id cleanup.policy*
client.quota.callback.class config.providers* controller.performance.always.log.threshold.ms
controller.performance.sample.period.ms controller.quorum.auto.join.enable
controller.quorum.election.backoff.max.ms controller.quorum.fetch.max.bytes
controller.quorum.fetch.snapshot.max.bytes controller.quorum.fetch.timeout.ms
controller.quorum.request.timeout.ms controller.quorum.retry.backoff.ms controller.quota.window.num
controller.quota.window.size.seconds controller.socket.timeout.ms create.topic.policy.class.name
delete.records.purgatory.purge.interval.requests delete.retention.ms* early.start.listeners
fetch.purgatory.purge.interval.requests file.delete.delay.ms* flush.messages* flush.ms*
follower.fetch.last.tiered.offset.enable* follower.replication.throttled.replicas*
group.consumer.assignor.offload.enable
group.consumer.max.assignment.interval.ms group.consumer.min.assignment.interval.ms
group.coordinator.append.linger.ms group.coordinator.background.threads
group.coordinator.cached.buffer.max.bytes* group.coordinator.rebalance.protocols
group.coordinator.threads group.share.assignment.interval.ms* group.share.assignor.offload.enable
group.share.assignors group.share.dlq.manager.class.name group.share.max.assignment.interval.ms
group.share.min.assignment.interval.ms group.share.persister.class.name
group.streams.assignor.offload.enable group.streams.topology.description.plugin.class
index.interval.bytes* internal.metadata.delete.delay.millis internal.metadata.log.segment.bytes
internal.metadata.max.batch.size.in.bytes kafka.metrics.polling.interval.secs
kafka.metrics.reporters leader.imbalance.per.broker.percentage
leader.replication.throttled.replicas* local.retention.bytes* local.retention.ms*
log.cleaner.io.buffer.load.factor* log.cleaner.io.buffer.size* log.cleaner.threads*
log.dir.failure.timeout.ms log.flush.start.offset.checkpoint.interval.ms log.initial.task.delay.ms
max.compaction.lag.ms* max.connection.creation.rate*
max.message.bytes* message.timestamp.after.max.ms* message.timestamp.before.max.ms*
message.timestamp.type* metadata.log.max.snapshot.interval.ms metadata.log.segment.bytes
metadata.log.segment.ms metadata.max.idle.interval.ms metadata.max.retention.bytes
metadata.max.retention.ms metric.reporters* metrics.num.samples metrics.recording.level
metrics.sample.window.ms min.cleanable.dirty.ratio* min.compaction.lag.ms* num.io.threads*
num.network.threads* num.replica.alter.log.dirs.threads num.replica.fetchers*
offsets.commit.timeout.ms offsets.load.buffer.size offsets.topic.compression.codec preallocate*
principal.builder.class* producer.id.expiration.check.interval.ms
producer.purgatory.purge.interval.requests queued.max.requests
remote.copy.lag.bytes* remote.copy.lag.ms* remote.log.copy.disable* remote.log.delete.on.disable*
remote.log.index.file.cache.total.size.bytes* remote.log.index.file.cache.ttl.ms
remote.log.manager.copier.thread.pool.size* remote.log.manager.copy.quota.window.num
remote.log.manager.copy.quota.window.size.seconds remote.log.manager.expiration.thread.pool.size*
remote.log.manager.fetch.quota.window.num remote.log.manager.fetch.quota.window.size.seconds
remote.log.manager.follower.thread.pool.size* remote.log.manager.task.retry.backoff.max.ms
remote.log.manager.task.retry.backoff.ms remote.log.manager.task.retry.jitter
remote.log.manager.thread.pool.size remote.log.metadata.custom.metadata.max.bytes
remote.log.metadata.manager.class.name remote.log.metadata.manager.class.path
remote.log.metadata.manager.impl.prefix remote.log.metadata.manager.listener.name
remote.log.reader.max.pending.tasks remote.log.reader.threads* remote.log.storage.manager.class.name
remote.log.storage.manager.class.path remote.log.storage.manager.impl.prefix
remote.log.storage.system.enable remote.storage.enable* replica.fetch.min.bytes
replica.socket.receive.buffer.bytes replica.socket.timeout.ms replication.quota.window.num
replication.quota.window.size.seconds request.timeout.ms retention.bytes* retention.ms*
sasl.client.callback.handler.class sasl.kerberos.kinit.cmd* sasl.kerberos.min.time.before.relogin*
sasl.kerberos.principal.to.local.rules* sasl.kerberos.service.name*
sasl.kerberos.ticket.renew.jitter* sasl.kerberos.ticket.renew.window.factor*
sasl.login.callback.handler.class sasl.login.class sasl.login.connect.timeout.ms
sasl.login.read.timeout.ms sasl.login.refresh.buffer.seconds* sasl.login.refresh.min.period.seconds*
sasl.login.refresh.window.factor* sasl.login.refresh.window.jitter* sasl.login.retry.backoff.max.ms
sasl.login.retry.backoff.ms sasl.oauthbearer.assertion.algorithm
sasl.oauthbearer.assertion.claim.aud sasl.oauthbearer.assertion.claim.exp.seconds
sasl.oauthbearer.assertion.claim.iss sasl.oauthbearer.assertion.claim.jti.include
sasl.oauthbearer.assertion.claim.nbf.seconds sasl.oauthbearer.assertion.claim.sub
sasl.oauthbearer.assertion.file sasl.oauthbearer.assertion.private.key.file
sasl.oauthbearer.assertion.private.key.passphrase! sasl.oauthbearer.assertion.template.file
sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms sasl.oauthbearer.jwks.endpoint.retry.backoff.ms
sasl.oauthbearer.jwt.retriever.class sasl.oauthbearer.jwt.validator.class
sasl.oauthbearer.scope.claim.name sasl.server.callback.handler.class security.providers
segment.bytes* segment.index.bytes* segment.jitter.ms* segment.ms* server.max.startup.time.ms
share.coordinator.append.linger.ms share.coordinator.cached.buffer.max.bytes*
share.coordinator.load.buffer.size share.coordinator.state.topic.compression.codec
share.coordinator.threads share.coordinator.write.timeout.ms
share.fetch.purgatory.purge.interval.requests socket.connection.setup.timeout.max.ms
socket.connection.setup.timeout.ms socket.listen.backlog.size ssl.allow.dn.changes
ssl.allow.san.changes ssl.cipher.suites* ssl.engine.factory.class* ssl.keymanager.algorithm*
ssl.protocol* ssl.provider* ssl.secure.random.implementation* ssl.trustmanager.algorithm*
transaction.abort.timed.out.transaction.cleanup.interval.ms
transaction.remove.expired.transaction.cleanup.interval.ms transaction.state.log.load.buffer.size
transaction.two.phase.commit.enable unclean.leader.election.interval.ms unstable.api.versions.enable
unstable.feature.versions.enable
"""

NAMES: Final[Mapping[str, str]] = {word.rstrip("*!"): word for word in _NAMES.split()}

# Each removed setting with its replacement, or with "" if it has none.
FORMER: Final[Mapping[str, str]] = {
    "advertised.host.name": "advertised.listeners",
    "advertised.port": "advertised.listeners",
    "auto.include.jmx.reporter": "",
    "broker.id.generation.enable": "",
    "control.plane.listener.name": "",
    "controlled.shutdown.max.retries": "",
    "controlled.shutdown.retry.backoff.ms": "",
    "delegation.token.master.key": "delegation.token.secret.key",
    "eligible.leader.replicas.enable": "",
    "group.share.enable": "",
    "group.share.max.groups": "",
    "host.name": "listeners",
    "inter.broker.protocol.version": "",
    "log.message.downconversion.enable": "",
    "log.message.format.version": "",
    "log.message.timestamp.difference.max.ms": "log.message.timestamp.before.max.ms",
    "offsets.commit.required.acks": "",
    "password.encoder.cipher.algorithm": "",
    "password.encoder.iterations": "",
    "password.encoder.key.length": "",
    "password.encoder.keyfactory.algorithm": "",
    "password.encoder.old.secret": "",
    "password.encoder.secret": "",
    "port": "listeners",
    "quota.consumer.default": "`raftlog quotas`",
    "quota.producer.default": "`raftlog quotas`",
    "reserved.broker.max.id": "",
}
# All settings with this prefix count as FORMER.
_ZOOKEEPER: Final = "zookeeper."

# The prefix of a setting of one listener, or of one of its SASL mechanisms.
_LISTENER: Final = re.compile(r"listener\.name\.[^.]+\.([^.]+\.(?=sasl\.))?")


def ignored_key(name: str) -> SettingKey | None:
    """Return the key of an ignored setting, which may have a listener's prefix, or None."""
    is_former = name in FORMER or name.startswith(_ZOOKEEPER)
    # A former setting is treated as a secret, because Kafka hides the values of unknown settings.
    word = "!" if is_former else NAMES.get(_LISTENER.sub("", name))
    if word is None:
        return None
    return SettingKey(
        name=name,
        type=ConfigType.PASSWORD if "!" in word else ConfigType.STRING,
        doc="Has no effect in raftlog.",
        default=None,
        field="",
        mode=UpdateMode.CLUSTER_WIDE if "*" in word else UpdateMode.READ_ONLY,
    )
