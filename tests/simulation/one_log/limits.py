"""The failures that the manual lists as limits in recovery-reference.md."""

from __future__ import annotations

import re

from tests.simulation.cluster.damage import stored
from tests.simulation.cluster.damage.harms import CUT, GONE, MISSING
from tests.simulation.one_log import histories
from tests.simulation.one_log.checks import CLEANER, SCRUB, Case
from tests.simulation.one_log.damages import Damage, Leftovers
from tests.simulation.one_log.histories import Steps
from tests.simulation.one_log.ledger import Violation
from tests.simulation.one_log.replica import NAME, OWN_ID

UNADOPTED = (histories.unsealed, histories.kafka, histories.kafka_compacted)
KAFKA_GAPS_END = 32  # The end of the last segment that Kafka has ended with a gap.


def limit_of(history: Steps, case: Case, violation: Violation) -> str | None:
    """Return the name of the limit that explains a violation, or None."""
    damage = case.damage
    if isinstance(damage, Leftovers):
        has_segment = any(path.endswith(".log") for path in damage.files)
        is_truncated = case.moment.startswith(histories.truncate.__name__)
        return "the leftovers of a truncation" if has_segment and is_truncated else None
    if history is histories.kafka_compacted and violation.check == "reader stopped":
        contents = case.stopped.files().values()
        is_adopted = any(b'"end_offset":%d,' % KAFKA_GAPS_END in each for each in contents)
        return None if is_adopted else "readers wait at a gap of Kafka until its adoption"
    if violation.check == "not repaired" and damage and _has_lost_all_gaps(case, damage):
        return "a first segment is lost with its seal, and no later one has gaps"
    if case.has_all_records or violation.check not in ("records skipped", "wrong record"):
        return None
    return _why_unnoticed(history, case, damage)


def _has_lost_all_gaps(case: Case, damage: Damage) -> bool:
    struck = case.struck or case.stopped
    files = struck.files()
    segments = [path for path in files if path.endswith(".log")]
    with_gaps = [
        path for path in segments if re.search(rb'"gaps_crc":[1-9]', _checksums_of(path, files))
    ]
    has_policy = "cleanup.policy" in struck.image.topic_configs(NAME.topic)
    is_only_proof = with_gaps == segments[:1] == [damage.path]
    return damage.harm.kind == GONE and is_only_proof and not has_policy


def _why_unnoticed(history: Steps, case: Case, damage: Damage) -> str | None:
    struck = case.struck or case.stopped
    files = struck.files()
    segments = [path for path in files if path.endswith(".log")]
    place = segments.index(damage.path)
    bases = [*map(stored.base_of, segments), struck.ledger.end_offset]
    earlier = stored.batches_in(b"".join(files[path] for path in segments[:place]))
    offsets = range(earlier[-1].end_offset if earlier else bases[0], bases[place + 1])
    if damage.harm.moves_inside_gap(stored.batches_in(files[damage.path]), offsets):
        are_gaps_sealed = re.search(rb'"gaps_crc":\d', _checksums_of(damage.path, files))
        is_noticed = case.first == SCRUB and are_gaps_sealed and damage.path != segments[-1]
        return None if is_noticed else "a batch moves inside a gap"

    is_removed = damage.harm.kind in (MISSING, GONE) and not case.is_running
    if is_removed and place == 0:
        if not struck.image.brokers[OWN_ID].features:
            return "a first segment is lost before the first start after Kafka"
    elif history in UNADOPTED and (is_removed or damage.harm.kind == CUT):
        before_gap = segments[place - 1] if is_removed else damage.path
        checksums = _checksums_of(before_gap, files)
        policy = struck.image.topic_configs(NAME.topic).get("cleanup.policy", "")
        if b"size_bytes" not in checksums and ("compact" in policy or case.first == CLEANER):
            return "a compacted log loses batches before its adoption"
    return None


def _checksums_of(path: str, files: dict[str, bytes]) -> bytes:
    return files.get(path.replace(".log", ".raftlog-checksums"), b"")
