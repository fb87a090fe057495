"""Notices senders that fail the TLS handshake. The event loop closes their connections silently."""

from __future__ import annotations

import ssl
import time
from typing import Any, Final, cast

from .application import METHODS, TOPICS_PATH
from .refusals import Refusal
from .tally import OTHER_TOPIC, Tally

PLAIN_STARTS: Final = tuple(f"{method} {TOPICS_PATH}".encode() for method in METHODS)
# These are parts of OpenSSL's names for errors.
DISTRUST: Final = ("UNKNOWN_CA", "CERTIFICATE")
OLD_TLS: Final = ("UNSUPPORTED_PROTOCOL", "NO_SHARED_CIPHER")


class _CountedTls(ssl.SSLObject):
    incoming: ssl.MemoryBIO
    tally: Tally

    def do_handshake(self) -> None:
        # OpenSSL's error would not tell a sender's plain request from a scanner's.
        if received := self.incoming.read():
            self.incoming.write(received)
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            reason = error.reason or ""
            if received.startswith(PLAIN_STARTS):
                self._note(OTHER_TOPIC, "the sender does not use TLS; give it an https:// address")
            elif any(part in reason for part in DISTRUST):
                advice = "use one with its whole chain, for the name in the sender's address"
                self._note(OTHER_TOPIC, f"the sender does not trust the certificate; {advice}")
            elif reason in OLD_TLS:  # Scanners try old versions, so the health stays as it is.
                self._note(None, "the sender's TLS is too old; update the sender")
            raise

    def _note(self, topic: str | None, message: str) -> None:
        self.tally.note_refused(topic, Refusal(400, "tls", message), time.time())


def count_failed_handshakes(context: ssl.SSLContext, tally: Tally) -> None:
    wrap_bio = context.wrap_bio

    def wrap_counted(incoming: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ssl.SSLObject:
        tls = cast("_CountedTls", wrap_bio(incoming, *arguments, **options))
        tls.incoming = incoming
        tls.tally = tally
        return tls

    context.sslobject_class = _CountedTls
    context.wrap_bio = wrap_counted  # type: ignore[method-assign]
