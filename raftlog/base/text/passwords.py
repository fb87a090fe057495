"""Hides secrets in messages: those of URLs, and the values of secret environment variables."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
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
# A login outside a URL: in libpq's form of an address, or in an HTTP header.
_LOGINS: Final = (
    r"""(?<![\w.-])(password=)('[^']*'|"[^"]*"|(?!\$\{)[^\s&'"`),;]+)""",
    r"\b(Bearer )([\w.~+/=-]{16,})",
    r"""(?i)(Authorization['"]?: ['"]?(?:Basic|Token) )([\w.~+/=-]+)""",
)
_SECRET_NAME: Final = (
    r"(?i)(?:SECRET|TOKEN|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|APIKEY|(?<![^_])(?:KEY|PASS)|_PWD)"
    r"S?(?:_|\d*$)"
)
# Such a variable only says where or how a secret is used, like `SSL_KEY_FILE`.
_SETTING_NAME: Final = r"(?i)_(?:FILE|PATH|DIR|LOCATION|URL|NAME|FIELD|PREFIX|TYPE|TTL|MS|SECONDS)$"
# The secret of a webhook, such as Slack's, is its long path. Libraries also print that alone.
_WEBHOOK: Final = r"https?://[^/]+/([^?\s]{24,})"
# A shorter value of a variable is more likely a switch or a number than a secret.
SECRET_CHARS_MIN: Final = 6
# A shorter secret is hidden only as a whole word, or it would be found in most lines.
ANYWHERE_CHARS_MIN: Final = 4
# These stay in a text even if they are a password, because a gap would reveal them.
_ORDINARY_WORDS: Final = frozenset(("password", "postgres", "raftlog", "secret"))


def without_secrets(text: str) -> str:
    """Hide all secrets that this process knows. Call it before a text is shortened and stored."""
    text = without_passwords(with_names(text, secret_variables()))
    for pattern in _LOGINS:
        text = re.sub(pattern, rf"\1{HIDDEN}", text)
    return text


def secret_variables() -> dict[str, str]:
    """Return `${NAME}` by value, for the environment variables whose names suggest a secret."""
    found = {}
    for name, value in os.environ.copy().items():
        if "WEBHOOK" in name.upper() and (url := re.match(_WEBHOOK, value)):
            found[url[1]] = name
        elif re.search(_SECRET_NAME, name) and not re.search(_SETTING_NAME, name):
            found[value] = name
    return {
        value: f"${{{name}}}"
        for value, name in found.items()
        if len(value.strip()) >= SECRET_CHARS_MIN and value.lower() not in _ORDINARY_WORDS
    }


def with_names(text: str, names: Mapping[str, str], *, ignores_case: bool = True) -> str:
    """Replace each secret with its name, in all its forms. A second call changes nothing more."""
    forms = {form: name for secret, name in names.items() for form in _forms_of(secret)}
    if not forms:
        return text
    forms |= {name: name for name in names.values()}
    secrets = sorted(forms, key=len, reverse=True)  # One secret may be a part of another.
    return re.sub(
        "|".join(map(_group_of, secrets)),
        lambda found: forms[secrets[(found.lastindex or 1) - 1]],
        text,
        flags=re.IGNORECASE if ignores_case else 0,
    )


def _forms_of(secret: str) -> list[str]:
    """Libraries quote and escape what they print, and a log is read line by line."""
    from urllib.parse import quote, quote_plus, unquote  # Its import takes time.

    forms = (
        *secret.splitlines(),
        quote(secret, errors="replace"),
        quote(secret, safe="", errors="replace"),
        quote_plus(secret, errors="replace"),
        unquote(secret),
        repr(secret)[1:-1],
    )
    # A line without a letter or a digit, such as a brace of JSON, reveals nothing.
    return [
        form.strip() for form in forms if re.search(r"\w", form) or form == secret.strip() != ""
    ]


def _group_of(secret: str) -> str:
    group = f"({re.escape(secret)})"
    return group if len(secret) >= ANYWHERE_CHARS_MIN else rf"(?<!\w){group}(?!\w)"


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
