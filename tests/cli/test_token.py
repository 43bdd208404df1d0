import time

import jwt
import pytest

from tests.gateway.access.support import SECRET, private_key, private_pem, public_pem


def claims(done, key=SECRET, algorithm="HS256", **options):
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.count("\n") == 1
    return jwt.decode(done.stdout.strip(), jwt.Key.load(key, algorithm), **options)


def test_prints_only_the_token(cli):
    done = cli(
        "token", "--sub", "ada", "--subscribe", "room:*", "--subscribe", "user:{sub}",
        "--publish", "room:1", "--presence", "room:*", "--admin", "--ttl", "10m", "--key", SECRET,
    )  # fmt: skip
    given = claims(done)
    assert given["sub"] == "ada"
    assert 595 <= given["exp"] - time.time() <= 600
    assert given["jti"]
    assert given["tidegate"] == {
        "subscribe": ["room:*", "user:{sub}"],
        "publish": ["room:1"],
        "presence": ["room:*"],
        "admin": True,
    }


def test_key_issuer_and_audience_come_from_config(cli, tmp_path):
    path = tmp_path / "tidegate.toml"
    path.write_text(f'[access]\njwt_key = "{SECRET}"\nissuer = "me"\naudience = "live"\n')
    given = claims(cli("token", "--config", path), issuer="me", audience="live")
    assert given["tidegate"] == {}
    assert "sub" not in given
    assert claims(cli("token", TIDEGATE__ACCESS__JWT_KEY=SECRET))


def test_a_private_key_signs_with_its_own_algorithm(cli):
    key = private_key("Ed25519")
    assert claims(cli("token", "--key", private_pem(key)), key.public_key(), "EdDSA")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ([], "no signing key"),
        (["--key", "short"], "at least 32 characters"),
        (["--key", public_pem(private_key())], "cannot sign with a public key"),
        (["--key", "-----BEGIN PRIVATE KEY-----\nnot one"], "in PEM format"),
        (["--key", SECRET, "--ttl", "soon"], "--ttl must be seconds"),
        (["--key", SECRET, "--ttl", "0"], "more than 0"),
    ],
)
def test_errors_are_one_line(cli, arguments, problem):
    done = cli("token", *arguments)
    assert done.returncode == 2
    assert done.stdout == ""
    assert problem in done.stderr
    assert done.stderr.count("\n") == 1
    assert "short" not in done.stderr
