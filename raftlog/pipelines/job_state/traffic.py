"""PURE: the rate and the refusals of an HTTP input, as its reports have them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, order=True)
class LastRefusal:
    time_ms: int
    status: int
    reason: str
    message: str = ""

    def __str__(self) -> str:
        return f"{self.status}: {self.message or self.reason}"


@dataclass(frozen=True, kw_only=True)
class Traffic:
    instance_count: int = 1
    records_per_s: float = 0
    refusal_counts: dict[str, int] = field(default_factory=dict, hash=False)  # By reason.
    last_refusal: LastRefusal | None = None


def total_of(parts: Sequence[Traffic]) -> Traffic:
    counts: Counter[str] = Counter()
    for part in parts:
        counts.update(part.refusal_counts)
    return Traffic(
        instance_count=sum(each.instance_count for each in parts),
        records_per_s=sum(each.records_per_s for each in parts),
        refusal_counts=dict(counts),
        last_refusal=max((each.last_refusal for each in parts if each.last_refusal), default=None),
    )


def without_message(traffic: Traffic | None) -> Traffic | None:
    """Remove the only text that can name a topic."""
    if traffic is None or traffic.last_refusal is None:
        return traffic
    return replace(traffic, last_refusal=replace(traffic.last_refusal, message=""))
