import sys

import pytest
from cryptography.hazmat.primitives import serialization

from tests.support.certificates import make_certificate
from tidegate.errors import MissingExtra, ServeError
from tidegate.server import ServerSettings
from tidegate.server.tls import tls_options


@pytest.fixture
def files(tmp_path):
    certificate, key = make_certificate(tmp_path)
    return {"tls_cert": str(certificate), "tls_key": str(key)}


def test_no_certificate_gives_no_tls_options():
    assert tls_options(ServerSettings(dev=True)) == {}


def test_certificate_and_key_become_options(files):
    options = tls_options(ServerSettings(dev=True, **files))
    assert options == {"ssl_certfile": files["tls_cert"], "ssl_keyfile": files["tls_key"]}


def locked(path):
    """Encrypt a key with a password."""
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    form = serialization.PrivateFormat.PKCS8
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, encryption))


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: path.unlink(),
        lambda path: path.write_text("no key"),
        lambda path: make_certificate(path.parent / "other")[1].rename(path),
        locked,
    ],
    ids=["missing", "damaged", "of another certificate", "with a password"],
)
def test_files_that_cannot_be_used_are_named(files, tmp_path, spoil):
    (tmp_path / "other").mkdir()
    spoil(tmp_path / "key.pem")
    with pytest.raises(ServeError, match=r"--tls-key '.*key\.pem' cannot be used: ."):
        tls_options(ServerSettings(dev=True, **files))


def test_http2_without_zttp_names_the_extra(files, monkeypatch):
    monkeypatch.setitem(sys.modules, "zttp", None)
    for name in ("tidegate.stream._uvicorn.http2", "uvicorn.protocols.http.zttp_h2_impl"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(MissingExtra, match=r"zttp .* pip install 'tidegate\[http2\]'"):
        tls_options(ServerSettings(dev=True, **files, http2=True))
