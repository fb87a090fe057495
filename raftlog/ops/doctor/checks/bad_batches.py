"""PURE check of groups that stand at a malformed batch."""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.base.text.display import offsets_text

from ..facts import Facts
from ..findings import Finding, Fix, Level
from .clients import job_fixes, reset_command


def check_bad_batches(facts: Facts) -> Iterator[Finding]:
    """Report groups that stand at a batch whose records can't be read."""
    for one in sorted(facts.readings or ()):
        batch = (facts.bad_batches or {}).get((one.partition, one.committed))
        if batch is None:
            continue
        skipped = offsets_text(max(batch.start_offset, one.committed), batch.end_offset)
        when = f"only if its consumers fail there; skips the offsets {skipped}"
        if batch.follows_records:
            readable = offsets_text(one.committed, batch.start_offset)
            when += f", and also {readable} unless they were processed"
        if one.has_members:
            when += "; stop the group's consumers first, and start them again afterwards"
        reset = Fix(reset_command([one], "--to-offset", str(batch.end_offset)), when)
        fixes = job_fixes(facts, one.group) or [reset]
        place = "shortly before" if batch.follows_records else "at"
        yield Finding(
            Level.WARNING if batch.follows_records else Level.PROBLEM,
            (
                f"group {one.group} stands {place} a malformed batch in {one.partition}, "
                f"at offset {batch.start_offset}"
            ),
            (
                f"Some clients can't read it: {batch.problem}. Its CRC is correct, so its producer "
                "wrote it like this, and no repair helps. Fix or upgrade that producer."
            ),
            tuple(fixes),
            (f"group {one.group}", str(one.partition)),
            is_cause=True,
        )
