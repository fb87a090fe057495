"""The rules that the options of an input make together with its secrets."""

from __future__ import annotations

import os
from typing import NamedTuple

from raftlog.base.config.variables import HTTP_SECRET
from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import InvalidArgument, file_error
from raftlog.clients.registry.web import is_loopback

from .access import Access
from .body_records import Splitter
from .options import HttpOptions
from .refusals import Refusal
from .request import Request
from .signatures import Verifier


class Rules(NamedTuple):
    access: Access
    splitter: Splitter
    verifier: Verifier | None = None  # The same verifier that the splitter uses.

    def is_lost(self, request: Request, refusal: Refusal) -> bool:
        """True if a known sender is refused, and will not send the same data again."""
        is_signed = self.verifier is not None and self.verifier.is_claimed(request)
        if refusal.status == 413:  # A body that is too large is not read, so it can't be verified.
            return request.is_proven or is_signed
        if refusal.status == 503:
            return request.is_proven and self.verifier is not None and not self.verifier.retries
        return request.is_proven and refusal.reason != "upload"  # The sender has seen that fail.


def read_rules(options: HttpOptions) -> Rules:
    """Read the secrets. Raises InvalidArgument."""
    secrets = [] if options.is_public else _secrets(options)
    where = f"into the variable {HTTP_SECRET}, or into a file that --secret-file names"
    if options.verify and not secrets:
        raise InvalidArgument(f"--verify needs the sender's signing secret; put it {where}")
    is_local = not (secrets or options.is_public)
    if is_local and not is_loopback(options.host):
        raise InvalidArgument(
            f"everybody who reaches this machine could write with --listen {options.host}; "
            f"add --public to allow that, or put a token {where}"
        )
    verifier = Verifier(options.verify, secrets) if options.verify else None
    return Rules(
        Access(tokens=() if verifier else secrets, origins=options.origins, is_local=is_local),
        Splitter(
            key_field=options.key_field,
            kept_headers=options.kept_headers,
            verifier=verifier,
            has_only_objects=options.has_only_objects,
        ),
        verifier,
    )


def _secrets(options: HttpOptions) -> list[str]:
    if options.secret_file is not None:
        place = str(options.secret_file)
        try:
            text = read_text(options.secret_file)
        except (OSError, NotText) as error:
            raise InvalidArgument(str(file_error(options.secret_file, error))) from error
    elif HTTP_SECRET in os.environ:
        place = f"the variable {HTTP_SECRET}"
        text = os.environ[HTTP_SECRET]
    else:
        return []
    # A secret may be a phrase, whose single words must not be accepted. Nor must a comment be.
    lines = (line.strip() for line in text.splitlines())
    secrets = [line for line in lines if line.partition(" ")[0] not in ("", "#")]
    if not secrets:
        raise InvalidArgument(f"{place} has no secret; put one on each line")
    return secrets
