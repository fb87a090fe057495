"""PURE: the steps of a plan. Each is one request, but new topics share theirs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from raftlog.clients.admin.acls import user_of
from raftlog.clients.admin.queries.configs import DELETE, SET, Change

from .definition import USER_PREFIX, Item, Owner, Right, Topic
from .file_writer import readable

SIGNS: Final = {"add": "+", "change": "~", "remove": "-"}


@dataclass(frozen=True)
class FileChange:
    """One difference between a file and a cluster.

    `action` is `add`, `change` or `remove`. `subject` is a text such as `topic orders`.
    """

    action: Literal["add", "change", "remove"]
    subject: str
    text: str

    def __str__(self) -> str:
        return f"{SIGNS[self.action]} {self.subject}{': ' if self.text else ''}{self.text}"


@dataclass(frozen=True)
class CreateTopic:
    name: str
    topic: Topic


@dataclass(frozen=True)
class AlterConfigs:
    """The value None returns a config to its default."""

    name: str
    values: Mapping[str, str | None]
    before: Mapping[str, str]

    @property
    def changes(self) -> list[Change]:
        return [
            Change(name, DELETE if value is None else SET, value)
            for name, value in self.values.items()
        ]


@dataclass(frozen=True)
class AddPartitions:
    name: str
    total: int
    before: int


@dataclass(frozen=True)
class AddRights:
    rights: Sequence[Right]


@dataclass(frozen=True)
class RemoveRights:
    rights: Sequence[Right]


@dataclass(frozen=True)
class AlterQuotas:
    """The value None removes a quota."""

    owner: Owner
    values: Mapping[str, float | None]
    before: Mapping[str, float]


@dataclass(frozen=True)
class CreateUser:
    name: str
    mechanism: str


type Step = (
    CreateTopic | AlterConfigs | AddPartitions | AddRights | RemoveRights | AlterQuotas | CreateUser
)


def item_of(step: Step) -> Item | None:
    """Return the part of the file that asks for a step, or None if it has many parts."""
    match step:
        case AddRights() | RemoveRights():
            return None
        case AlterQuotas(owner):
            return owner
        case CreateUser(name):
            return USER_PREFIX + name
        case _:
            return step.name


def changes_of(step: Step) -> Iterator[FileChange]:
    match step:
        case CreateTopic(name, topic):
            values = {
                "partitions": topic.partitions,
                "replication-factor": topic.replication_factor,
                **topic.configs,
            }
            pairs = (_pair(key, value) for key, value in values.items() if value is not None)
            yield FileChange("add", f"topic {name}", ", ".join(pairs))
        case AlterConfigs(name, configs, before):
            yield from _of_values(f"topic {name}", configs, before)
        case AddPartitions(name, total, count):
            yield FileChange("change", f"topic {name}", f"partitions={total} (was {count})")
        case AddRights(rights) | RemoveRights(rights):
            action: Literal["add", "remove"] = "add" if isinstance(step, AddRights) else "remove"
            for right in sorted(rights):
                yield FileChange(action, f"user {user_of(right.principal)}", str(right))
        case AlterQuotas(owner, quotas, former):
            yield from _of_values(str(owner), quotas, former)
        case CreateUser(name, mechanism):
            yield FileChange("add", f"user {name}", f"a random password for {mechanism}")


def _of_values(
    subject: str, values: Mapping[str, object], before: Mapping[str, object]
) -> Iterator[FileChange]:
    for name, value in values.items():
        if value is None:
            yield FileChange("remove", subject, _pair(name, before[name]))
        elif name in before:
            text = f"{_pair(name, value)} (was {_shown(name, before[name])})"
            yield FileChange("change", subject, text)
        else:
            yield FileChange("add", subject, _pair(name, value))


def _pair(name: str, value: object) -> str:
    return f"{name}={_shown(name, value)}"


def _shown(name: str, value: object) -> str:
    found = readable(name, str(value))
    return str(value if isinstance(found, bool) else found)
