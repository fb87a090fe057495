"""The value after a secret-looking name is hidden in any punctuation, and other text stays."""

from __future__ import annotations

import html
import json
import shlex
import string
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable
from configparser import ConfigParser
from dataclasses import dataclass
from random import Random
from types import ModuleType, SimpleNamespace
from urllib.parse import quote

import pytest

from raftlog.base.text.passwords import remember_secrets, without_secrets
from raftlog.base.text.stored_errors import stored_error
from tests.seeds import seeds

MARK = "zq0"  # Each part of a secret has it.
SECRET = "zq0Made0up"
PHRASE_NAMES = ("password", "passwd", "pwd", "pass", "passphrase", "secret", "secret key")
TOKEN_NAMES = ("token", "api key", "apikey", "access key", "private key", "credentials", "auth")
STYLES: tuple[Callable[[list[str]], str], ...] = (
    "_".join,
    "-".join,
    ".".join,
    lambda words: "_".join(words).upper(),
    lambda words: "-".join(words).title(),
    lambda words: words[0] + "".join(map(str.title, words[1:])),
)
SIGNS = ("=", " = ", ":", ": ", " : ", " => ", ":=", " -> ", "\t=\t", ":\n  ")
QUOTINGS: tuple[Callable[[str], str], ...] = (
    repr,
    json.dumps,
    lambda text: repr(text.encode()),
    lambda text: "'" + text.replace("'", "''") + "'",
    lambda text: f"“{text}”",
    lambda text: f"[{text!r}, {text!r}]",
    lambda text: f"SecretStr({text!r})",
    shlex.quote,
)
FORMS = (
    "--{} {}",
    "['tool', '--{}', '{}']",
    "['tool', '--{}={}']",
    "('{}', '{}')",
    "<{0}>{1}</{0}>",
    "Server=db;{}={};User=app",
    "https://shop.example/?a=1&{}={}&b=2",
    "settings['{}'] = '{}'",
    '<input name="{}" value="{}">',
    '{{"token":1,"{}":"{} zq0"}}',
    "{}: str = '{}'",
)
# Libraries quote the messages of other libraries.
WRAPPINGS: tuple[Callable[[str], str], ...] = (str, str, repr, json.dumps)


def message_for(random: Random) -> str:
    is_phrase = random.random() < 0.5
    words = random.choice(PHRASE_NAMES if is_phrase else TOKEN_NAMES).split()
    name = random.choice(STYLES)([*random.choice(([], ["db"], ["x", "shop"])), *words])
    if random.random() < 0.3:
        return random.choice(FORMS).format(name, SECRET)
    sign = random.choice(SIGNS)
    if random.random() < 0.4:
        # Without quotes, ` a=b` would be the next field. So each further word has another sign.
        gaps = [*string.punctuation, *[" !"] * 8 * is_phrase]
        value = MARK.join(["", *random.choices(gaps, k=2), ""])
    else:
        gaps = [*string.punctuation, *" " * 8, "\n"]
        value = random.choice(QUOTINGS)(MARK.join(["", *random.choices(gaps, k=2), ""]))
    around = random.choice(("{}", "'{}'", '"{}"', "--{}", "`{}`", "[{}]"))
    before = random.choice(("", "failed with ", "{", "a=1;", "(user='app', ", "line 1\n"))
    after = random.choice(("", " was refused", "}", ";b=2", ")", ", 'port': 1}", "\nline 3"))
    return f"{before}{around.format(name)}{sign}{value}{after}"


@pytest.mark.parametrize("seed", seeds(50, short=1, long=2))
def test_no_value_of_a_secret_name_stays(seed: int) -> None:
    random = Random(seed)
    for _ in range(1500):
        text = random.choice(WRAPPINGS)(message_for(random))
        assert MARK not in without_secrets(text), text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("{'user': 'app', 'password': 'a b'}", "{'user': 'app', 'password': '***'}"),
        ("host=db password=a b user=app", "host=db password=*** user=app"),
        ("api_key=abc was refused", "api_key=*** was refused"),
        ("PGPASSWORD=abc", "PGPASSWORD=***"),
        ("Authorization: Basic YTpi\nHost: db", "Authorization: ***\nHost: db"),
        ("alter role a password 'abc' login", "alter role a password '***' login"),
        ("the password is Tr0ub4dor", "the password is ***"),
        ("invalid token | ab12cd", "invalid token | ***"),
        ("key=Tr0ub4dor3", "key=***"),
        ("Incorrect API key provided: sk-1a2b3c4d now", "Incorrect API key provided: *** now"),
        ("wrong password for user 'bob': Tr0ub4dor", "wrong password for user 'bob': ***"),
        ("mysql -uroot -pabc shop", "mysql -uroot -p*** shop"),
        ("['mysqldump', '-pabc', '--port=1']", "['mysqldump', '-p***', '--port=1']"),
        ("[parameters: ('abc', 1)]\n(Background", "[parameters: ***]\n(Background"),
        ("['curl', '-u', 'bob:abc', 'x']", "['curl', '-u', 'bob:***', 'x']"),
        ("alter user a IDENTIFIED BY 'a b'", "alter user a IDENTIFIED BY '***'"),
        ("bad header Basic YTpiY2Rl", "bad header Basic ***"),
        (
            "dbpass=a sshkey=b sessionid=c adminpwd=d",
            "dbpass=*** sshkey=*** sessionid=*** adminpwd=***",
        ),
        ("postgresql://token:abc@db/shop", "postgresql://token:***@db/shop"),
        ("-----BEGIN PRIVATE KEY-----\nabc\n-----END ", "-----BEGIN PRIVATE KEY-----***-----END "),
        (quote('{"password":"abc"}'), "%7B%22password%22%3A%22***"),
        (html.escape('"token": "a b", 1'), "&quot;token&quot;: &quot;***&quot;, 1"),
    ],
)
def test_only_the_value_is_hidden(text: str, shown: str) -> None:
    assert without_secrets(text) == shown
    assert without_secrets(shown) == shown


@pytest.mark.parametrize(
    "text",
    [
        'password authentication failed for user "app"',
        "the token has expired. Wrong password, try again",
        "KeyError: 'customer'",
        "Key (id)=(1) already exists; give --key id, or --password-file a.txt",
        "sorted(rows, key=row.price), {'key': 'a-1'}",
        "password=${DB_PASSWORD} was refused",
        "raftlog configs set topic tokens retention.ms=1",
        "OLDPWD=/srv/shop, Basic authentication is off",
        "shop.public.api_keys: records were deleted",
        "password_reset-0: compaction has removed events",
        "can't open /run/secrets/db_1",
        "public.password_resets: it has no primary key; pass force=True",
    ],
)
def test_an_ordinary_message_stays(text: str) -> None:
    assert without_secrets(text) == text


@pytest.mark.long
@pytest.mark.parametrize(
    "part",
    [
        *("a", "a-", " ", "\\", "'", "password", "key,", "key=", "token ", "token=(", "token='"),
        *("pass=a ", 'pass=\\"', "://a:", "?key=", "https://aaaaaaaaaaaaaaaa", "-----BEGIN "),
    ],
)
def test_a_long_message_takes_linear_time(part: str) -> None:
    """A quadratic time would exceed the limit of a test by far."""
    text = part * (400_000 // len(part))
    assert MARK not in without_secrets(f"{text}\npassword={SECRET}\npassword={text}")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("DATABASE_URL", f"postgresql://app:{SECRET}@db/shop"),
        ("BROKER", f"redis://:{SECRET}@cache"),
        ("STORAGE", f"AccountName=a;AccountKey={SECRET};Suffix=b"),
        ("dbPassword", SECRET),
    ],
)
def test_the_secret_in_a_variable_is_hidden_on_its_own(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    assert MARK not in without_secrets(f"{SECRET} is wrong")


def test_the_secrets_of_settings_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    remember_secrets({"sasl.password": "of-a-client-1", "sasl.username": "billing-service"})
    settings = SimpleNamespace(DATABASES={"default": {"PASSWORD": "of-django-1"}})
    monkeypatch.setitem(sys.modules, "shop_settings", settings)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop_settings")
    error = OSError("billing-service: of-a-client-1, of-django-1")
    assert stored_error(error) == "OSError: billing-service: ***, ***"


@dataclass(slots=True)
class Login:
    password: str


class Defaults:
    API_KEY = SECRET


class Proxy:
    def __getattribute__(self, name: str) -> object:
        raise RuntimeError("outside of a request")


def ini_settings() -> ConfigParser:
    parser = ConfigParser()
    parser.read_dict({"db": {"password": SECRET}})
    return parser


def module_of_settings() -> ModuleType:
    module = ModuleType("shop_settings")
    vars(module)["DB_PASSWORD"] = SECRET
    return module


@pytest.mark.parametrize(
    "make",
    [
        lambda: SimpleNamespace(config=Login(SECRET), request=Proxy()),
        lambda: SimpleNamespace(auth=("bob", SECRET)),
        lambda: OrderedDict(token=SECRET.encode()),
        Defaults,
        ini_settings,
        module_of_settings,
    ],
)
def test_the_secrets_within_objects_are_hidden(make: Callable[[], object]) -> None:
    # Other code than this module has to fail, because `SECRET` is one of its variables.
    names = {"__name__": "shop", "settings": make(), "words": [SECRET]}
    with pytest.raises(OSError, match="-p") as raised:
        exec("raise OSError('-p' + words[0])", names)
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert stored_error(error, has_place=False) == "OSError: -p***"


def test_an_error_has_its_type_and_the_place_in_the_own_code() -> None:
    def dump(password: str) -> None:
        subprocess.CompletedProcess(["dump", f"-p{password}"], 1).check_returncode()

    with pytest.raises(subprocess.CalledProcessError) as raised:
        dump("of-a-variable".upper())
    assert stored_error(raised.value) == (
        "subprocess.CalledProcessError: Command '['dump', '-p***']' returned non-zero exit "
        f"status 1. (at test_secret_names.py:{dump.__code__.co_firstlineno + 1} in dump)"
    )
