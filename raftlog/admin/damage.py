"""`Admin`'s methods for damaged files. scrubbing.py and losses.py do the work."""

from __future__ import annotations

from raftlog.client.progress import OnProgress

from .arguments import Partitions, choose, one_name
from .connected import Connected
from .damage_results import Loss, Scrub


class DamageAdmin(Connected):
    """Checks the files of raftlog's brokers, and gives up records of which no copy is left."""

    def scrub(self, topic: str | None = None, *, progress: OnProgress | None = None) -> Scrub:
        """Let all brokers check their files now, or those of one topic, and wait for their repairs.

        A broker that can't be scrubbed has an `error` in the result, so look at `is_intact`.
        After KeyboardInterrupt, the brokers continue. Raises NotFound.
        """
        from .scrubbing import scrub

        name = None if topic is None else one_name(topic, "topic")
        return scrub(self._brokers, name, progress)

    def accept_loss(
        self, partitions: Partitions, *, force: bool = False, dry_run: bool = False
    ) -> Loss:
        """Let readers pass the damaged offsets of which no intact copy is left, and return them.

        In a compacted topic, an older value or a deleted key may come back. Raises ClientError if a
        copy may still exist, for example on a broker that is down, unless `force` is True.
        `dry_run` only returns the offsets and these doubts.
        """
        from .losses import accept, find_loss

        loss = find_loss(self._brokers, choose(self._brokers, partitions))
        if not dry_run:
            accept(self._brokers, loss, force=force)
        return loss
