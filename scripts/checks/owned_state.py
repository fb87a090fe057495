"""A plugin for mypy that refuses assignments to the fields of `Log` and `Partition` from outside.

These fields decide what is durable, so only their owners may change them. Other code calls a
method, which says what happens and asserts its conditions. mypy knows the type of each object,
which a search for the names of the fields does not.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from mypy.plugin import AttributeContext, Plugin
from mypy.types import Type

PARTITION_MODULE: Final = "raftlog.node.broker.replication.partitions.partition"
# Only code in such a package or module may assign the fields of its classes.
OWNERS: Final = ("raftlog.node.storage.log", PARTITION_MODULE)
# The fast paths set these for each request, where a call is too costly. They decide nothing about
# durability.
OPEN_FIELDS: Final = frozenset(
    f"{PARTITION_MODULE}.Partition.{name}"
    for name in ("bytes_out", "gathered", "gathered_end_offset")
)


class OwnedState(Plugin):
    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        if owner_of(fullname) is None or fullname in OPEN_FIELDS:
            return None
        return partial(_refuse_assignment, fullname)


def owner_of(name: str) -> str | None:
    """Return the owner that contains a module or a field."""
    return next((owner for owner in OWNERS if f"{name}.".startswith(f"{owner}.")), None)


def _refuse_assignment(field: str, context: AttributeContext) -> Type:
    owner = owner_of(field)
    if context.is_lvalue and owner_of(context.api.tree.fullname) != owner:
        _, _, name = field.rpartition(".")
        context.api.fail(f"only {owner} may assign {name}; call a method instead", context.context)
    return context.default_attr_type


def plugin(version: str) -> type[Plugin]:
    return OwnedState
