"""PURE. How long a topic keeps its records, according to its configs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.text.display import counted, duration_text, size_text

POLICY: Final = "cleanup.policy"
RETENTION_MS: Final = "retention.ms"
RETENTION_BYTES: Final = "retention.bytes"
COMPACTION_LAG: Final = "min.compaction.lag.ms"
CONFIGS: Final = (POLICY, RETENTION_MS, RETENTION_BYTES)
DAY_MS: Final = 86_400_000


class Limits(NamedTuple):
    """What deletes the records of a topic. None means that there is no such limit."""

    retention_ms: int | None
    retention_bytes: int | None
    compacted: bool

    @classmethod
    def of(cls, configs: Mapping[str, str | None]) -> Limits:
        """`configs` has the values that apply, including defaults."""
        policy = configs.get(POLICY) or ""

        def limit(name: str) -> int | None:
            value = int(configs.get(name) or -1)
            return value if value >= 0 and "delete" in policy else None

        return cls(limit(RETENTION_MS), limit(RETENTION_BYTES), "compact" in policy)

    def __str__(self) -> str:
        """Return what the topic keeps, such as `records for 7 days`."""
        limits = []
        if self.retention_ms is not None:
            limits.append(f"for {age_text(self.retention_ms)}")
        if self.retention_bytes is not None:
            limits.append(f"up to {size_text(self.retention_bytes)} in each partition")
        kept = "the newest record of each key" if self.compacted else "records"
        return f"{kept} {', '.join(limits) or 'without a limit of time or size'}"


class Tightening(NamedTuple):
    """One way in which a change of configs makes records deletable.

    It affects records older than `age_ms`, partitions larger than `size_bytes`, or else all.
    """

    why: str
    age_ms: int | None = None
    size_bytes: int | None = None


def tightenings(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[Tightening]:
    """Compare the values that apply to a topic before and after a change."""
    old = Limits.of(before)
    new = Limits.of(after)
    if new.retention_ms is not None and _is_lower(new.retention_ms, old.retention_ms):
        why = f"which are older than {age_text(new.retention_ms)}, or soon will be"
        yield Tightening(why, age_ms=new.retention_ms)
    if new.retention_bytes is not None and _is_lower(new.retention_bytes, old.retention_bytes):
        why = f"because a partition keeps only its newest {size_text(new.retention_bytes)}"
        yield Tightening(why, size_bytes=new.retention_bytes)
    lag_ms = int(after.get(COMPACTION_LAG) or 0)
    if new.compacted and not old.compacted:
        why = "because compaction removes those without a key, and all but the newest of each key"
        yield Tightening(why)
    elif new.compacted and lag_ms < int(before.get(COMPACTION_LAG) or 0):
        why = f"because compaction removes replaced values after {age_text(lag_ms)}"
        yield Tightening(why, age_ms=lag_ms)


def _is_lower(limit: int, former: int | None) -> bool:
    return former is None or limit < former


def age_text(age_ms: int) -> str:
    days, rest_ms = divmod(age_ms, DAY_MS)
    if days and not rest_ms:
        return counted(days, "day")
    return duration_text(age_ms / 1000) if age_ms >= 1000 else f"{age_ms} ms"
