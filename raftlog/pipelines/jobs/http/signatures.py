"""PURE: checks the signatures of webhooks from GitHub, Stripe and Standard Webhooks.

All three sign a prefix and the body with HMAC-SHA256. They differ in their headers.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.text.decoding import encode_argument
from raftlog.clients.connection.errors import InvalidArgument

from .refusals import FailedLogin, Refusal
from .request import STEP_BYTES, Request, Steps

TOLERANCE_S: Final = 300  # The default of Stripe's and Standard Webhooks' libraries.
SECONDS: Final = re.compile(r"[0-9]{1,15}")


class Claim(NamedTuple):
    """What the headers say. A sender that rotates its secret gives several signatures."""

    signatures: list[str]
    prefix: str = ""
    signed_s: int | None = None


class Scheme(NamedTuple):
    claim_of: Callable[[Mapping[str, str]], Claim]
    key_of: Callable[[str], bytes]
    encode: Callable[[bytes], bytes]
    kept_headers: tuple[str, ...]  # The delivery's id and event type, unless the body has them.
    retries: bool = True  # False if the sender delivers each event only once, even after a 503.


def _github_claim(headers: Mapping[str, str]) -> Claim:
    return Claim(_values_after("sha256=", [_required(headers, "x-hub-signature-256")]))


def _stripe_claim(headers: Mapping[str, str]) -> Claim:
    parts = _required(headers, "stripe-signature").replace(",", " ").split()
    signed_s = _seconds(next(iter(_values_after("t=", parts)), ""))
    return Claim(_values_after("v1=", parts), f"{signed_s}.", signed_s)


def _standard_claim(headers: Mapping[str, str]) -> Claim:
    brand = "svix" if "svix-signature" in headers else "webhook"
    parts = _required(headers, f"{brand}-signature").split()
    delivery = _required(headers, f"{brand}-id")
    signed_s = _seconds(_required(headers, f"{brand}-timestamp"))
    return Claim(_values_after("v1,", parts), f"{delivery}.{signed_s}.", signed_s)


def _standard_key(secret: str) -> bytes:
    text = secret.removeprefix("whsec_").rstrip("=")
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        raise InvalidArgument(
            "a secret of Standard Webhooks is base64, usually after whsec_; "
            "copy it again from the sender's settings"
        ) from None


SCHEMES: Final = {
    "github": Scheme(
        _github_claim,
        encode_argument,
        binascii.hexlify,
        ("x-github-delivery", "x-github-event"),
        retries=False,
    ),
    "stripe": Scheme(_stripe_claim, encode_argument, binascii.hexlify, ()),
    "standard": Scheme(_standard_claim, _standard_key, base64.b64encode, ("webhook-id", "svix-id")),
}


class Verifier:
    """Accepts a request if one of its signatures was made with one of the secrets."""

    def __init__(self, scheme: str, secrets: Sequence[str]) -> None:
        """`scheme` is a key of SCHEMES. Raises InvalidArgument."""
        self._scheme = SCHEMES[scheme]
        self._keys = [self._scheme.key_of(secret) for secret in secrets]
        if not (self._keys and all(self._keys)):
            raise InvalidArgument("the signing secret is empty; copy it from the sender's settings")
        self.kept_headers = self._scheme.kept_headers
        self.retries = self._scheme.retries

    def check(self, request: Request, body: bytes, *, now_s: float) -> Steps[None]:
        """Raises Refusal. `now_s` counts from 1970."""
        claim = self._scheme.claim_of(request.headers)
        if not (yield from self._matches(claim, body)):
            raise FailedLogin(
                401,
                "signature",
                "the signature does not match; give the sender and the server the same secret, "
                "and let no proxy change the body",
            )
        if claim.signed_s is not None and abs(int(now_s) - claim.signed_s) > TOLERANCE_S:
            raise FailedLogin(
                401,
                "signature",
                f"the time of the signature is more than {TOLERANCE_S} s from the server's; "
                "check both clocks, and sign the request again",
            )
        request.is_proven = True

    def is_claimed(self, request: Request) -> bool:
        """True if the request has a signature, right or wrong."""
        try:
            return bool(self._scheme.claim_of(request.headers).signatures)
        except Refusal:
            return False

    def _matches(self, claim: Claim, body: bytes) -> Steps[bool]:
        signatures = [signature.encode("latin-1") for signature in claim.signatures]
        for key in self._keys:
            digest = hmac.new(key, claim.prefix.encode("latin-1"), "sha256")
            for start in range(0, len(body), STEP_BYTES):
                if start:
                    yield
                digest.update(body[start : start + STEP_BYTES])
            expected = self._scheme.encode(digest.digest())
            if any(hmac.compare_digest(expected, signature) for signature in signatures):
                return True
        return False


def _values_after(label: str, parts: list[str]) -> list[str]:
    return [part.removeprefix(label) for part in parts if part.startswith(label)]


def _required(headers: Mapping[str, str], name: str) -> str:
    if name not in headers:
        raise _refusal(
            f"the request has no header {name}; set a signing secret in the sender, "
            "and check that --verify names that sender"
        )
    return headers[name].strip()


def _seconds(text: str) -> int:
    if not SECONDS.fullmatch(text):
        raise _refusal("the signature has no valid time; give it in seconds since 1970")
    return int(text)


def _refusal(message: str) -> Refusal:
    return Refusal(401, "signature", message)
