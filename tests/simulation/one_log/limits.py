"""The failures that the manual lists as limits: see docs/reference/damage-reference.md."""

from __future__ import annotations

from tests.simulation.cluster.damage import stored
from tests.simulation.cluster.damage.harms import FLIP
from tests.simulation.one_log import histories
from tests.simulation.one_log.checks import Case
from tests.simulation.one_log.damages import Damage
from tests.simulation.one_log.histories import Steps
from tests.simulation.one_log.ledger import Violation


def limit_of(history: Steps, case: Case, violation: Violation) -> str | None:
    """Return the name of the limit that explains a violation, or None."""
    damage = case.damage
    if not isinstance(damage, Damage) or not damage.strikes_records:
        return None
    files = (case.struck or case.stopped).files()
    is_sealed = b"size_bytes" in files.get(damage.path.replace(".log", ".raftlog-checksums"), b"")
    is_unnoticed = violation.check in ("records skipped", "wrong record")
    changes_gaps = damage.harm.kind != FLIP or damage.harm.field == "base offset"
    if history is histories.kafka_compacted and not is_sealed and changes_gaps and is_unnoticed:
        return "a segment that Kafka has compacted is damaged before its adoption"
    batches = stored.batches_in(files[damage.path])
    later = [path for path in files if path.endswith(".log") and path > damage.path]
    end_offset = stored.base_of(later[0]) if later else case.stopped.ledger.end_offset
    offsets = range(stored.base_of(damage.path), end_offset)
    if is_unnoticed and damage.harm.moves_inside_gap(batches, offsets):
        return "a batch moves inside a gap"
    return None
