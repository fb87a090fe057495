"""Hides the secrets of URLs in messages: passwords, and parameters such as a signature."""

from __future__ import annotations

import re
from typing import Final

HIDDEN: Final = "***"

# In each pattern, the second group is the secret. `re` compiles them at their first use.
_PARAMETER: Final = (
    r"(?i)([?&][\w.-]{0,40}(?:password|secret|token|sig|key)[\w-]{0,40}=)"
    r"""([^\s&]*[^\s&'"`):;,])"""  # Punctuation at the end belongs to the message.
)
# In a message, a URL ends at a space. Digits before a path or the next address are a port.
_IN_TEXT: Final = r"(://[^\s/:\[]*:)(?!\d{1,5}[/,])((?:(?!://)\S)+)(?=@)"
# A URL that a user has given may lack its scheme, and its password may have any character.
_IN_URL: Final = r"(?s)((?:^|://)[^/:\[]*:)(?!//)((?:(?!://).)+)(?=@)"
# Libraries split a URL at these characters, also within a password that does not escape them.
_DELIMITERS: Final = r"[\s/\\?#@:,\[\]]+"


def without_passwords(text: str, *urls: str) -> str:
    """Return the text with `***` for the secrets of all URLs in it.

    Pass the `urls` that the text is about, if they are known. Their passwords are then hidden even
    if the URL is malformed, or if a library has quoted only a part of it.
    """
    for url in urls:
        for _, password in re.findall(_IN_URL, url):
            text = _without(password, text)
    for pattern in (_IN_TEXT, _PARAMETER):
        text = re.sub(pattern, rf"\1{HIDDEN}", text)
    return text


def without_login(url: str) -> str | None:
    """Return only the host, the port and the path, or None if they might be part of a secret."""
    found = re.fullmatch(r"\w+://(?:[^@/?]*@)?([^@?]*)(?:\?[^@]*)?", url)
    return found[1] if found else None


def secrets_of(url: str) -> list[str]:
    """Return the passwords and the secret parameters of a URL, or of a list of them."""
    return [secret for pattern in (_IN_URL, _PARAMETER) for _, secret in re.findall(pattern, url)]


def _without(password: str, text: str) -> str:
    from urllib.parse import unquote  # Its import takes time.

    for form in (password, repr(password)[1:-1], unquote(password)):
        text = text.replace(f"{form}@", f"{HIDDEN}@")
        parts = re.split(_DELIMITERS, form)
        # A password such as `postgres` stays where it is an ordinary word: a gap would reveal it.
        if len(parts) > 1:
            for part in filter(None, parts):
                text = re.sub(rf"(?i)(?<![\w.*]){re.escape(part)}(?![\w*])", HIDDEN, text)
    return text
