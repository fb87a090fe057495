"""The messages and proofs of logins with SCRAM."""

from __future__ import annotations

import pytest

from raftlog.node.core.security import scram
from raftlog.node.core.security.scram import Challenge

SHA_256 = scram.MECHANISMS["SCRAM-SHA-256"]


def test_the_example_of_rfc_7677() -> None:
    first = scram.parse_client_first("n,,n=user,r=rOprNGfwEbeRWgbNEkqO")
    assert (first.name, first.signed) == (
        "user",
        scram.client_first("user", first.nonce, is_token=False),
    )
    text = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    challenge = scram.parse_challenge(text)
    assert str(challenge) == text
    salted = scram.salted_password(
        "pencil", SHA_256, salt=challenge.salt, iterations=challenge.iterations
    )
    last, expected = scram.client_final(
        salted, SHA_256, first=first.signed, challenge=text, nonce=challenge.nonce
    )
    assert last == f"c=biws,r={challenge.nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    assert expected == "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    known = scram.credential(
        "user",
        SHA_256,
        salt=challenge.salt,
        iterations=challenge.iterations,
        salted_password=salted,
    )
    keys = {
        "stored_key": known.stored_key,
        "server_key": known.server_key,
        "first": first.signed,
        "challenge": challenge,
    }
    assert scram.server_final(last, SHA_256, **keys) == expected
    assert scram.server_final(last.replace("p=dH", "p=dG"), SHA_256, **keys) is None
    for wrong in (
        "",
        "c=biws",
        last.replace("rOpr", "xOpr"),
        last[:-8] + "AAA=",
        last + "€",
        last.replace(",p=", ",q="),
    ):
        with pytest.raises(ValueError):
            scram.server_final(wrong, SHA_256, **keys)


@pytest.mark.parametrize("name", ["anna", "a=b,c", "x²", "ﬁ", "a😀b", "two words", "e\u0301"])
def test_names_are_used_as_they_are(name: str) -> None:
    signed = scram.client_first(name, "abc", is_token=False)
    assert scram.parse_client_first(f"n,,{signed}").name == name
    with_id = f"n,a={signed[2:].removesuffix(',r=abc')},{signed}"
    assert scram.parse_client_first(with_id).authorization_id == name


def test_extensions() -> None:
    assert scram.parse_client_first("n,,n=a,r=b,tokenauth=true").is_token
    assert scram.parse_client_first("y,,n=a,r=b,x=1,tokenauth=true,y=2").is_token
    assert not scram.parse_client_first("n,,n=a,r=b,tokenauth=false,x=tokenauth=true").is_token
    assert scram.parse_challenge("r=ab,s=,i=5000,x=y") == Challenge("ab", b"", 5000)


@pytest.mark.parametrize(
    "message",
    [
        "",
        "n=a,r=b",
        "n,,n=,r=b",
        "n,,n=a=,r=b",
        "n,,n=a,r=",
        "n,,m=x,n=a,r=b",
        "p=tls-unique,,n=a,r=b",
        "n,,n=a,r=b,",
        "n,,n=a,r=ü",
    ],
)
def test_malformed_first_messages(message: str) -> None:
    with pytest.raises(ValueError):
        scram.parse_client_first(message)
