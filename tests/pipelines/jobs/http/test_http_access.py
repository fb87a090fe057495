"""Tokens, origins, host names and the signatures of webhooks."""

from __future__ import annotations

import base64
import hmac

import pytest

from raftlog.base.slices import at_once
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.text.record_types import Record
from raftlog.pipelines.jobs.http.access import Access, challenge_for
from raftlog.pipelines.jobs.http.body_records import Splitter
from raftlog.pipelines.jobs.http.forms import FORM_TYPE
from raftlog.pipelines.jobs.http.refusals import Refusal
from raftlog.pipelines.jobs.http.request import Request, query_of
from raftlog.pipelines.jobs.http.signatures import SCHEMES, Verifier

SHOP = "https://shop.example"
NOW_S = 1_800_000_000
SECRET = "whsec_" + base64.b64encode(b"a private key").decode()
OTHER_SECRET = "whsec_b3RoZXI"
BODY = b'[{"id": 1}, {"id": 2}]\n'


def request_of(query: bytes = b"", method: str = "POST", **headers: str) -> Request:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return Request(method, "clicks", {"host": "127.0.0.1:8082", **named}, query_of(query))


def test_a_token_has_three_places() -> None:
    access = Access(tokens=["old", "pri+va:te="], is_local=False)
    login = base64.b64encode(b"anna:pri+va:te=").decode()
    for header in ("Bearer old", "bearer  pri+va:te=", f"Basic {login}"):
        access.check(request_of(authorization=header))
    for query in (b"token=pri+va:te=", b"token=pri%2Bva%3Ate%3D"):
        access.check(request_of(query, authorization="Bearer of-a-proxy"))
    for header in ("", "Bearer", "Bearer pri", "Bearer \xff", "Basic \xff", "Basic b2xk", "old"):
        with pytest.raises(Refusal) as raised:
            access.check(request_of(b"token=pri%FF", authorization=header))
        assert raised.value.status == 401
        assert "pri" not in str(raised.value)


def test_only_programs_are_asked_for_a_password() -> None:
    assert challenge_for(request_of())[1].startswith(b"Basic ")
    assert challenge_for(request_of(origin=SHOP))[1].startswith(b"Bearer ")


def test_a_foreign_page_needs_its_origin_allowed() -> None:
    with pytest.raises(Refusal, match=f"add --origin {SHOP}$"):
        Access(is_local=True).check(request_of(origin=SHOP))
    for given in (SHOP, "HTTPS://Shop.example:443/", "*"):
        Access(origins=[given], is_local=True).check(request_of(origin=SHOP))
    access = Access(origins=[SHOP], is_local=True)
    for origin in ("null", "http://shop.example", f"{SHOP}.test", f"{SHOP}:8443", ""):
        assert access.answer_headers(request_of(origin=origin)) == []
        with pytest.raises(Refusal, match="--origin"):
            access.check(request_of(origin=origin))
    for wrong in ("shop.example", f"{SHOP}/cart", "https://*.example"):
        with pytest.raises(InvalidArgument, match="not an origin"):
            Access(origins=[wrong], is_local=True)


def test_a_preflight_needs_no_token_and_allows_credentials() -> None:
    access = Access(tokens=["private"], origins=["*"], is_local=False)
    request = request_of(method="OPTIONS", origin=SHOP, access_control_request_headers="a,b")
    access.check(request)
    headers = dict(access.answer_headers(request))
    assert headers[b"access-control-allow-origin"] == SHOP.encode()
    assert headers[b"access-control-allow-credentials"] == b"true"
    assert headers[b"access-control-allow-headers"] == b"a,b"


def test_an_unprotected_server_refuses_host_names() -> None:
    for host in ("localhost:1", "[::1]:1", "127.0.0.1"):
        Access(is_local=True).check(request_of(host=host))
    rebound = request_of(host="shop.example", origin="http://shop.example")
    with pytest.raises(Refusal, match="another host"):
        Access(is_local=True).check(rebound)
    Access(is_local=False).check(request_of(host="shop.example"))


def signed(scheme: str, body: bytes) -> dict[str, str]:
    if scheme == "github":
        digest = hmac.digest(SECRET.encode(), body, "sha256")
        return {"x-hub-signature-256": f"sha256={digest.hex()}"}
    if scheme == "stripe":
        digest = hmac.digest(SECRET.encode(), b"%d.%b" % (NOW_S, body), "sha256")
        return {"stripe-signature": f"t={NOW_S},v1=00,v1={digest.hex()},v0=00"}
    digest = hmac.digest(b"a private key", b"msg_1.%d.%b" % (NOW_S, body), "sha256")
    return {
        "webhook-id": "msg_1",
        "webhook-timestamp": str(NOW_S),
        "webhook-signature": f"v1a,AAAA v1,AAAA v1,{base64.b64encode(digest).decode()}",
    }


def verified(scheme: str, body: bytes, headers: dict[str, str], late_s: int = 0) -> list[Record]:
    splitter = Splitter(verifier=Verifier(scheme, [OTHER_SECRET, SECRET]))
    request = request_of(b"split=lines", **headers)
    body = at_once(splitter.verified(request, body, now_s=NOW_S + late_s))
    return at_once(splitter.records(request, body))


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_signed_body_is_one_record_and_any_change_is_refused(scheme: str) -> None:
    for body in (BODY * 30_000, BODY):
        headers = signed(scheme, body)
        assert [record.value for record in verified(scheme, body, headers)] == [body]
        with pytest.raises(Refusal, match="does not match"):
            verified(scheme, body[:-1], headers)
    with pytest.raises(Refusal, match="no header"):
        verified(scheme, BODY, {})
    for name in headers:
        for wrong in ("", "\xb2", "sha256=\xff v1,\xff t=1,v1=\xff", "9" * 5000):
            with pytest.raises(Refusal) as raised:
                verified(scheme, BODY, headers | {name: wrong})
            assert raised.value.status == 401


@pytest.mark.parametrize("scheme", ["stripe", "standard"])
def test_a_signature_is_valid_for_five_minutes(scheme: str) -> None:
    assert verified(scheme, BODY, signed(scheme, BODY), late_s=290)
    for late_s in (310, -310):
        with pytest.raises(Refusal, match="clocks"):
            verified(scheme, BODY, signed(scheme, BODY), late_s)


def test_a_signed_body_stays_as_it_is_or_is_decoded_after_its_check() -> None:
    lines = b'{"a":1}\n{"a'
    assert verified("github", lines, signed("github", lines))[0].value == lines
    splitter = Splitter(verifier=Verifier("github", [SECRET]), has_only_objects=True)
    for body, value in ((b'{\n "a": 1\n}\n',) * 2, (b"payload=%7B%7D", b'{"payload":"{}"}')):
        request = request_of(b"", **signed("github", body), **{"content-type": FORM_TYPE})
        body = at_once(splitter.verified(request, body, now_s=NOW_S))
        assert [record.value for record in at_once(splitter.records(request, body))] == [value]


def test_the_delivery_is_kept_but_not_its_signature() -> None:
    headers = signed("github", BODY) | {"x-github-delivery": "1", "x-github-event": "push"}
    (record,) = verified("github", BODY, headers)
    assert record.headers == [("x-github-delivery", b"1"), ("x-github-event", b"push")]
    svix = {
        name.replace("webhook", "svix"): text for name, text in signed("standard", BODY).items()
    }
    assert verified("standard", BODY, svix)[0].headers == [("svix-id", b"msg_1")]
    with pytest.raises(InvalidArgument, match="secret"):
        Splitter(kept_headers=["Stripe-Signature"], verifier=Verifier("stripe", [SECRET]))


@pytest.mark.parametrize("secrets", [[], ["whsec_"], ["private!"]])
def test_a_useless_secret_is_refused_at_the_start(secrets: list[str]) -> None:
    with pytest.raises(InvalidArgument) as raised:
        Verifier("standard", secrets)
    assert "private" not in str(raised.value)
