"""Wrong arguments of `Admin`: each raises InvalidArgument, and changes nothing."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, InvalidArgument
from raftlog.testing import Cluster

METHODS = {
    name: inspect.signature(method)
    for name, method in inspect.getmembers(Admin, inspect.isfunction)
    if not name.startswith("_")
}


class One:
    """An integer like numpy's."""

    def __index__(self) -> int:
        return 1


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin([cluster.bootstrap_servers], timeout_s=60) as opened:
        opened.create_topic("orders", partitions=2)
        yield opened


def test_the_names_are_regular() -> None:
    for method, signature in METHODS.items():
        assert not method.startswith("list_") or signature.return_annotation.startswith("list["), (
            method
        )
        assert "ClientError" not in signature.return_annotation, method
        assert all(
            name == "partitions"
            for name, each in signature.parameters.items()
            if str(each.annotation).startswith("Partitions")
        ), method


def test_all_flags_and_callbacks_are_checked_first(admin: Admin) -> None:
    for method, signature in METHODS.items():
        for name, parameter in signature.parameters.items():
            if isinstance(parameter.default, bool) or name == "progress" or name.startswith("on_"):
                assert parameter.kind is parameter.KEYWORD_ONLY
                with pytest.raises(InvalidArgument, match=f"^{name} must be"):
                    getattr(admin, method)(**{name: "false"})


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(
            lambda admin: admin.reset_offsets("g", to="latest", partitions={"orders": [0]}),
            id="partitions-as-dict",
        ),
        pytest.param(
            lambda admin: admin.delete_records(("ord*", 0), before_offset="latest"),
            id="pattern-with-partition",
        ),
        pytest.param(lambda admin: admin.create_topics({"a": 6}), id="topics-as-dict"),
        pytest.param(lambda admin: admin.create_topic("a", validate_only=None), id="flag-is-none"),
        pytest.param(
            lambda admin: admin.create_topic("a", assignment=[[True]]), id="broker-is-bool"
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", partitions=-(10**5000)), id="huge-number"
        ),
        pytest.param(lambda admin: admin.create_topic("a" * 40_000), id="long-name"),
        pytest.param(
            lambda admin: admin.create_topic("a", configs={"cleanup.policy": "\udc80"}),
            id="surrogate-in-config",
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs={"cleanup.policy": [None]}),
            id="none-in-config-list",
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs={"retention.ms": "9" * 400 + "d"}),
            id="huge-duration",
        ),
        pytest.param(
            lambda admin: admin.create_topic("a", configs=[("ssl.key.password", "hunter2")]),
            id="configs-as-pairs",
        ),
        pytest.param(
            lambda admin: admin.describe_configs("topic", "\udc80"), id="surrogate-in-name"
        ),
        pytest.param(
            lambda admin: admin.describe_configs("broker", "9" * 5000), id="huge-broker-id"
        ),
        pytest.param(
            lambda admin: admin.list_partitions("orders:" + "9" * 5000), id="huge-partition"
        ),
        pytest.param(lambda admin: admin.rebalance(throttle="9" * 400 + "KiB"), id="huge-throttle"),
        pytest.param(
            lambda admin: admin.create_acls("alice", operations="read", topics="orders", host=""),
            id="empty-host",
        ),
        pytest.param(
            lambda admin: admin.set_password("alice", password="hunter2\udc80"),
            id="surrogate-in-password",
        ),
        pytest.param(
            lambda admin: admin.produce("orders", ["a"], delivery_timeout_s="5"),
            id="timeout-is-none",
        ),
        pytest.param(lambda admin: admin.watch_group("g", interval_s="2"), id="interval-as-string"),
    ],
)
def test_wrong_arguments_change_nothing(admin: Admin, call: Callable[[Admin], object]) -> None:
    with pytest.raises(InvalidArgument) as raised:
        call(admin)
    assert "hunter2" not in str(raised.value)
    assert [topic.name for topic in admin.list_topics()] == ["orders"]
    assert admin.list_groups() == []


def test_integers_of_other_types_work(admin: Admin) -> None:
    assert admin.list_partitions(("orders", One())) == [("orders", 1)]
    assert admin.create_topic(
        "a", assignment=[[One()]], configs={"min.insync.replicas": One()}, validate_only=True
    )
    assert admin.describe_configs("broker", One())["node.id"].value == "1"


def test_the_constructor_checks_its_arguments(cluster: Cluster, tmp_path: Path) -> None:
    wrong: dict[str, list[Any]] = {
        "bootstrap_servers": ["", [], b"a:1", [("a", 1)]],
        "timeout_s": [None, "5", True, 0, float("inf"), float("nan")],
        "client_config": [5, b"file", tmp_path / "missing", tmp_path, "a\0"],
    }
    for name, values in wrong.items():
        for value in values:
            with pytest.raises(InvalidArgument):
                Admin(**{"bootstrap_servers": cluster.bootstrap_servers, name: value})
    with pytest.raises(InvalidArgument, match="with client_config, give"):
        Admin(f"SSL://{cluster.bootstrap_servers}").list_topics()
