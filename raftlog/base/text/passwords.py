"""Hides secrets in messages.

`without_secrets` is for each text that is stored where others can read it. `without_passwords` only
looks at URLs, and is for the user's own terminal and logs.
"""

from __future__ import annotations

import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from typing import Any, Final

from .jaas import parse_jaas
from .secret_names import Kind, kind_of, secret_spans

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
# Secrets that are known by their form: tokens in an HTTP header or a URL, the logins of curl and
# MySQL, and private keys. SQLAlchemy's list of parameters has no names, so any may be a secret.
_FORMS: Final = (
    r"\b(Bearer )([\w.~+/=-]{16,})",
    r"\b(Basic )(?![A-Za-z][a-z]*+\b)([A-Za-z0-9+/]{8,}+=*)",
    r"""((?<![\w-])(?:-u|--user)(?:[= ]|', ')['"]?[\w.@-]{1,100}:)([^\s'"]+)""",
    r"""(?i)\b(identified by \\?['"])([^'"]+)""",
    r"""(\b(?:mysql|mariadb)[\w-]{0,20}['"]?,? [^\n]{0,300}?(?<![\w-])-p)([^\s'"]+|'[^']+')""",
    r"(\[parameters: )([\[(][^\n]*)(?=\])",
    r"(https?://)([\w.~%-]{16,}+)(?=@)",
    r"(?s)(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----)(.*?)(?=-----END |\Z)",
)
# The names of sinks' groups depend on this rule, so it can't grow like that of secret_names.py.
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
# A shorter password in client properties is often also a name, which advice needs.
PASSWORD_CHARS_MIN: Final = 8
# Anything larger is data, and not a setting.
SETTINGS_MAX: Final = 100
SETTINGS_DEPTH_MAX: Final = 2
SETTING_CHARS_MAX: Final = 10_000
# A shorter secret is hidden only as a whole word, or it would be found in most lines.
ANYWHERE_CHARS_MIN: Final = 4
# These stay in a text even if they are a password, because a gap would reveal them.
_ORDINARY_WORDS: Final = frozenset(("password", "postgres", "raftlog", "secret"))


REMEMBERED_MAX: Final = 1000
_remembered: deque[str] = deque(maxlen=REMEMBERED_MAX)  # See `remember_secrets`.


def without_secrets(text: str) -> str:
    """Hide all secrets that this process knows, and the value after each secret-looking name.

    Call it before a text is shortened and stored.
    """
    return secret_filter()(text)


def secret_filter(further_secrets: Iterable[str] = ()) -> Callable[[str], str]:
    """Return `without_secrets` as a function that is faster for many texts."""
    known = dict.fromkeys((*further_secrets, *_remembered.copy()), HIDDEN)
    known |= _secrets_of_environment(tuple(os.environ.copy().items()))
    hide_known = _replacing(known)

    def hide(text: str) -> str:
        text = hide_known(text)
        for pattern in _FORMS:
            text = re.sub(pattern, rf"\1{HIDDEN}", text)
        # URLs go first, because the name of their user may look like that of a secret.
        text = re.sub(_IN_TEXT, rf"\1{HIDDEN}", text)
        return without_passwords(_without_named_values(text))

    return hide


def _without_named_values(text: str) -> str:
    kept = []
    kept_from = 0
    for start, end in secret_spans(text):
        if start > kept_from:
            kept.append(text[kept_from:start])
        kept_from = end
    return HIDDEN.join([*kept, text[kept_from:]])


def remember_secrets(properties: Mapping[str, str]) -> None:
    """Let `without_secrets` hide the secrets of these client properties, also after a rotation."""
    jaas = parse_jaas(properties.get("sasl.jaas.config", "")) or {}
    logins = (value for name, value in properties.items() if name.endswith("user.info"))
    found = secrets_in({**properties, **jaas}) | {login.partition(":")[2] for login in logins}
    new = found.difference(_remembered.copy())
    _remembered.extend([each for each in new if len(each) >= PASSWORD_CHARS_MIN])


def secrets_in(settings: Mapping[Any, Any], *, depth: int = SETTINGS_DEPTH_MAX) -> set[str]:
    """Return the values of secret-looking settings, and the secrets in URLs and the like."""
    found: set[str] = set()
    for name, value in list(settings.items()):
        if type(value) is dict and depth and len(value) <= SETTINGS_MAX and name != "__builtins__":
            found |= secrets_in(value, depth=depth - 1)
        if type(value) is tuple and len(value) == 2 and name == "auth":
            value = value[1]  # HTTP libraries take a user and a password in this form.
        if type(value) is bytes and len(value) <= SETTING_CHARS_MAX:
            value = value.decode(errors="replace")
        if not isinstance(name, str) or type(value) is not str or len(value) > SETTING_CHARS_MAX:
            continue
        # `PWD` is the working directory.
        if kind_of(name) not in (None, Kind.RECORD_KEY) and name != "PWD":
            found.add(value)
        if "://" in value and "@" in value and len(value.split()) == 1:
            found.update(password for _, password in re.findall(_IN_URL, value))
        if "=" in value and "\n" not in value:
            for start, end in secret_spans(value):
                # In a connection string, further fields may follow without a space.
                found |= {value[start:end], re.split("[;&]", value[start:end])[0]}
    return set(filter(_is_worth_hiding, found))


@lru_cache(maxsize=1)
def _secrets_of_environment(variables: tuple[tuple[str, str], ...]) -> dict[str, str]:
    return dict.fromkeys(secrets_in(dict(variables)), HIDDEN) | secret_variables()


def _is_worth_hiding(value: str) -> bool:
    return len(value.strip()) >= SECRET_CHARS_MIN and value.lower() not in _ORDINARY_WORDS


def secret_variables() -> dict[str, str]:
    """Return `${NAME}` by value, for the environment variables whose names suggest a secret."""
    found = {}
    for name, value in os.environ.copy().items():
        if "WEBHOOK" in name.upper() and (url := re.match(_WEBHOOK, value)):
            found[url[1]] = name
        elif re.search(_SECRET_NAME, name) and not re.search(_SETTING_NAME, name):
            found[value] = name
    return {value: f"${{{name}}}" for value, name in found.items() if _is_worth_hiding(value)}


def with_names(text: str, names: Mapping[str, str], *, ignores_case: bool = True) -> str:
    """Replace each secret with its name, in all its forms. A second call changes nothing more."""
    return _replacing(names, ignores_case=ignores_case)(text)


def _replacing(names: Mapping[str, str], *, ignores_case: bool = True) -> Callable[[str], str]:
    forms = {form: name for secret, name in names.items() for form in _forms_of(secret)}
    if not forms:
        return str
    forms |= {name: name for name in names.values()}
    secrets = sorted(forms, key=len, reverse=True)  # One secret may be a part of another.
    pattern = re.compile("|".join(map(_group_of, secrets)), re.IGNORECASE if ignores_case else 0)
    return partial(pattern.sub, lambda found: forms[secrets[(found.lastindex or 1) - 1]])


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
        json.dumps(secret)[1:-1],
        secret.replace("'", """'"'"'"""),  # As in a shell's quotes.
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
