"""Generated files on generated clusters: first the pure parts, and then a real node."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog import Admin
from raftlog.base.protocol.acls import CLUSTER_NAME, PatternType, ResourceType
from raftlog.clients.admin.acls import OPERATIONS, PERMISSIONS, Resource
from raftlog.ops.apply import run
from raftlog.ops.apply.definition import RESOURCE_KINDS, Definition, Owner, Right, Topic, User
from raftlog.ops.apply.file_parser import parse_file
from raftlog.ops.apply.file_writer import file_text
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in

TOPICS = ("orders", "ref.planes", "__debezium-heartbeat.x")
USERS = ("anna", "CN=b.c d,OU=e", "a:b", '"/..\\é', "*")
CONFIGS = {
    "retention.ms": ("-1", "86400000", "90001"),
    "retention.bytes": ("1073741824", "5000000"),
    "cleanup.policy": ("compact", "delete", "compact,delete"),
    "min.insync.replicas": ("1", "2"),
    "min.cleanable.dirty.ratio": ("0.5", "1e-05"),
    "preallocate": ("true", "false"),
}
QUOTAS = {"producer_byte_rate": (1024, 1_000_001), "request_percentage": (12.5, 200)}
MECHANISM = "SCRAM-SHA-256"


def some_of(choices: dict[str, tuple[object, ...]]) -> st.SearchStrategy[dict[str, object]]:
    optional = {name: st.sampled_from(values) for name, values in choices.items()}
    return st.fixed_dictionaries({}, optional=optional)


def resource_of(kind: ResourceType, pattern: PatternType, name: str) -> Resource:
    return Resource(kind, pattern, CLUSTER_NAME if kind is ResourceType.CLUSTER else name)


RESOURCES = st.builds(
    resource_of,
    st.sampled_from([ResourceType.TOPIC, *RESOURCE_KINDS.values()]),
    st.sampled_from([PatternType.LITERAL, PatternType.PREFIXED]),
    st.sampled_from(["orders", "*", "a*", "a b"]),
)


@st.composite
def definitions(draw: st.DrawFn) -> Definition:
    topic = st.builds(Topic, st.integers(1, 2), st.none(), some_of(CONFIGS))
    names = draw(st.lists(st.sampled_from(USERS), unique=True, max_size=3))
    kinds = st.sampled_from([User(False), User(True), User(True, MECHANISM)])
    users = {f"User:{name}": User(False) if name == "*" else draw(kinds) for name in names}
    rights = [
        Right(principal, *parts)
        for principal in users
        for parts in draw(
            st.lists(
                st.tuples(
                    st.sampled_from(list(PERMISSIONS.values())),
                    st.sampled_from([OPERATIONS[each] for each in ("read", "write", "all")]),
                    RESOURCES,
                    st.sampled_from(["*", "10.0.0.1"]),
                ),
                max_size=3,
            )
        )
    ]
    owners = [Owner(client_id="c.1"), *(Owner(name, id) for name in names for id in (None, "*"))]
    quotas = draw(
        st.dictionaries(st.sampled_from(owners), some_of(QUOTAS).filter(bool), max_size=2)
    )
    return Definition(
        topics=draw(st.dictionaries(st.sampled_from(TOPICS), topic)),
        users=users,
        rights=frozenset(rights),
        quotas=quotas,
    )


@given(definitions())
def test_a_written_file_means_its_definition(definition: Definition) -> None:
    assert parse_file(file_text(definition), "export").definition == definition


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Admin]]:
    with (
        Cluster(1, SETTINGS) as cluster,
        log_in(cluster, tmp_path_factory.mktemp("root"), "root", "pw", "PLAIN") as admin,
        mock.patch("raftlog.ops.apply.run.wait_for_writers"),
    ):
        yield cluster, admin


def exported(admin: Admin) -> Definition:
    return parse_file(admin.export(), "export").definition


def merged(before: Definition, wanted: Definition) -> Definition:
    """Return what the export must be: the file, and all that the file does not name."""
    rights = wanted.rights | {each for each in before.rights if each.principal not in wanted.users}
    quotas = {
        owner: each
        for owner, each in before.quotas.items()
        if f"User:{owner.user}" not in wanted.users
    } | dict(wanted.quotas)
    in_use = {each.principal for each in rights} | {f"User:{owner.user}" for owner in quotas}
    with_password = {key: user for key, user in before.users.items() if user.has_password}
    users = {**before.users, **wanted.users, **with_password}
    return Definition(
        topics={**before.topics, **wanted.topics},
        users={key: user for key, user in users.items() if user.has_password or key in in_use},
        rights=rights,
        quotas=quotas,
    )


def without_fewer_partitions(wanted: Definition, before: Definition) -> Definition:
    topics = {
        name: topic._replace(
            partitions=max(topic.partitions or 1, before.topics.get(name, topic).partitions or 1)
        )
        for name, topic in wanted.topics.items()
    }
    return replace(wanted, topics=topics)


def apply_interrupted(admin: Admin, path: Path, logins: Path) -> Iterator[None]:
    """Interrupt each run after its first change, and yield after each run."""
    make_step = run.make_step

    def make_one(*arguments: object) -> None:
        make_step(*arguments)
        raise KeyboardInterrupt

    for count in itertools.count():
        assert count < 100
        try:
            with mock.patch.object(run, "make_step", make_one):
                admin.apply(path, logins=logins, force=True)
        except KeyboardInterrupt:
            yield
        else:
            return


@settings(max_examples=15, deadline=None)
@given(definitions(), definitions(), st.booleans())
def test_the_export_equals_the_file_and_nothing_else_has_changed(
    secured: tuple[Cluster, Admin], first: Definition, second: Definition, is_interrupted: bool
) -> None:
    cluster, admin = secured
    cluster.reset()
    for user in admin.list_users():
        admin.delete_user(user.name)

    with tempfile.TemporaryDirectory() as folder:
        path, logins = Path(folder, "cluster.toml"), Path(folder, "logins")
        path.write_text(file_text(first), encoding="utf-8")
        files = admin.apply(path, logins=logins, force=True).logins
        before = exported(admin)
        assert before == merged(Definition(), first)

        wanted = without_fewer_partitions(second, before)
        expected = merged(before, wanted)
        path.write_text(file_text(wanted), encoding="utf-8")
        assert admin.apply(path, validate_only=True).differs == (expected != before)
        assert exported(admin) == before
        if is_interrupted:
            for _ in apply_interrupted(admin, path, logins):
                rights = exported(admin).rights
                assert before.rights & expected.rights <= rights <= before.rights | expected.rights
                assert rights >= before.rights or rights >= expected.rights
        else:
            admin.apply(path, logins=logins, force=True)
        assert exported(admin) == expected

        offset = cluster.run(lambda: cluster.newest_image().offset)
        assert not admin.apply(path, logins=logins).differs
        assert cluster.run(lambda: cluster.newest_image().offset) == offset
        # The passwords of both runs work.
        configs = set(logins.glob("*.properties"))
        assert configs >= set(files.values())
        assert len(configs) == len(admin.list_users())
        for config in configs:
            with Admin(client_config=config) as user:
                user.list_topics()
