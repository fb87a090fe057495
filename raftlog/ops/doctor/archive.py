"""Checks the archive that the brokers' settings files name. The brokers need not be running."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from raftlog.base.config.archive_url import parse_url

from .facts import Damage
from .findings import listed

if TYPE_CHECKING:
    from raftlog.base.config.node import Settings
    from raftlog.node.core.metadata.image import MetadataImage


def damages_of_archive(brokers: Sequence[Settings], image: MetadataImage) -> Iterator[Damage]:
    """Report brokers that disagree about their archive, and an archive that is missing or empty.

    Only an archive in a local directory is looked at. No request is sent to a bucket.
    """
    from raftlog.node.core.archive.owners import has_claimed, link_key, tokens_of

    urls = {
        url: [each.node_id for each in brokers if each.archive_url == url]
        for url in sorted({each.archive_url for each in brokers})
    }
    if len(urls) > 1:
        places = "; ".join(
            f"{url or 'not set'} on {listed(nodes, 'broker')}" for url, nodes in urls.items()
        )
        yield Damage(
            f"archive.url is {places}",
            "All brokers need the same archive. If a topic is tiered, one without it is refused.",
        )
    for place in map(parse_url, filter(None, urls)):
        meaning = (
            "The nodes start, but nothing is archived, "
            "and records that have left the disks can't be read. Mount its drive."
        )
        if isinstance(place, str) and not os.path.isdir(place):
            yield Damage(f"the archive {place} is missing", meaning, path=place)
        elif (
            isinstance(place, str)
            and has_claimed(tokens_of(image))
            and _is_missing(os.path.join(place, link_key(0)))
        ):
            yield Damage(
                f"{place} has no archive, although the cluster has claimed one there",
                meaning,
                path=place,
            )


def _is_missing(path: str) -> bool:
    """Return True if the file does not exist. A permission error does not prove that."""
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False
