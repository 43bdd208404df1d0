"""Keys as users supply them: in the wrong setting, in files, and saved on Windows."""

import json
import random
from base64 import b64decode, b64encode

import pytest

from tests.gateway.access.support import SECRET, jwk, private_key, public_pem, token
from tidegate.cli.app import run
from tidegate.config import AccessConfig, load_config
from tidegate.errors import ConfigError
from tidegate.gateway import Gateway
from tidegate.gateway.access.configured import build_access

PEM = public_pem(private_key())
BARE = "".join(PEM.splitlines()[1:-1])
PUBLIC = {
    "url": ("https://login.example/realms/shop/certs", "jwks_url"),
    "short path": ("keys/public.pem", "jwt_key_file"),
    "relative path": ("config/tidegate/keys/issuer-public-key.pem", "jwt_key_file"),
    "absolute path": ("/srv/example-application/issuer_public_key", "jwt_key_file"),
    "windows path": (r"C:\ProgramData\Tidegate\issuer public key", "jwt_key_file"),
    "base64": (BARE, "PEM"),
    "hex": (b64decode(BARE).hex(), "PEM"),
    "base64 of pem": (b64encode(PEM.encode()).decode(), "PEM"),
    "jwk": (json.dumps(jwk(private_key())), "jwks_url"),
    "openssh": (f"ssh-rsa {BARE}", "PEM"),
}


def user_of(gateway, credentials):
    headers = [(b"authorization", f"Bearer {credentials}".encode())]
    return gateway.access.grant_now({"method": "GET", "headers": headers}).user


def with_key(text):
    return Gateway.from_config(environ={"TIDEGATE__ACCESS__JWT_KEY": text})


@pytest.mark.parametrize("form", PUBLIC)
def test_public_text_is_refused_as_a_secret(form):
    text, fix = PUBLIC[form]
    with pytest.raises(ConfigError, match=fix):
        with_key(text)


def test_a_path_is_refused_as_the_ticket_key():
    with pytest.raises(ConfigError, match="ticket_key looks like"):
        build_access(AccessConfig(ticket_key=PUBLIC["absolute path"][0]))


def test_random_secrets_with_slashes_are_accepted():
    rng = random.Random(1)
    for _ in range(500):
        build_access(AccessConfig(jwt_key="/" + b64encode(rng.randbytes(32)).decode()))


@pytest.mark.parametrize("before", ["\ufeff", "Bag Attributes\n"])
@pytest.mark.parametrize("newline", ["\r\n", "\\n", "\n  "])
def test_a_reformatted_pem_is_still_a_public_key(before, newline):
    gateway = with_key(before + PEM.replace("\n", newline))
    assert user_of(gateway, token(private_key(), "RS256")) == "ada"


@pytest.mark.parametrize("ending", ["\r", "\n", "\r\n"])
def test_a_secret_verifies_with_and_without_its_line_break(ending):
    gateway = with_key(SECRET + ending)
    assert user_of(gateway, token(SECRET)) == user_of(gateway, token(SECRET + ending)) == "ada"


def test_variables_from_a_windows_env_file():
    environ = {
        "TIDEGATE__SERVER__PORT": "1\r",
        "TIDEGATE__SERVER__TOKEN": "env:T\r",
        "T": "\ufefft\r",
    }
    server = load_config(environ=environ).server
    assert (server.port, server.token) == (1, "t")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_key_file_signs_and_verifies(tmp_path, capfd, encoding):
    config = tmp_path / "tidegate.toml"
    config.write_text('[access]\r\njwt_key_file = "key"\r\n', encoding)
    with pytest.raises(ConfigError, match=r"jwt_key_file: .*no such file"):
        Gateway.from_config(config)
    (tmp_path / "key").write_text(f"{SECRET}\r\n", encoding)
    assert run(["token", "--config", str(config), "--sub", "bob"]) == 0
    gateway = Gateway.from_config(config)
    assert user_of(gateway, capfd.readouterr().out.strip()) == "bob"
    assert user_of(gateway, token()) == "ada"


def test_token_help_names_the_section(capfd):
    assert run(["token", "--help"]) == 0
    assert capfd.readouterr().out.count(" [access]") == 2
