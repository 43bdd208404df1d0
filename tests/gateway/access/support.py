"""Keys, tokens and stub third-party servers for the access tests."""

import time
from functools import cache

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

SECRET = "a-shared-secret-of-more-than-32-characters"


@cache
def private_key(kind="RSA", number=0):
    """Return a cached key, which differs for each number."""
    if kind == "RSA":
        return rsa.generate_private_key(public_exponent=65537, key_size=2048)
    if kind == "short RSA":
        return rsa.generate_private_key(public_exponent=65537, key_size=1024)
    if kind == "Ed25519":
        return ed25519.Ed25519PrivateKey.generate()
    return ec.generate_private_key(getattr(ec, kind)())


def private_pem(key):
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def public_pem(key):
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def jwk(key, **more):
    """Return the public part of a key in JWKS format."""
    algorithm = {
        "RSAPrivateKey": jwt.algorithms.RSAAlgorithm,
        "ECPrivateKey": jwt.algorithms.ECAlgorithm,
        "Ed25519PrivateKey": jwt.algorithms.OKPAlgorithm,
    }[type(key).__name__]
    return algorithm.to_jwk(key.public_key(), as_dict=True) | more


def rights(*subscribe, **more):
    return {"subscribe": subscribe, **more}


def token(key=SECRET, algorithm="HS256", *, headers=None, **claims):
    """Return a token for ada that is valid for an hour."""
    return jwt.encode(
        {"sub": "ada", "exp": int(time.time()) + 3600, **claims},
        None if algorithm == "none" else jwt.Key.load(key, algorithm),
        algorithm=algorithm,
        headers=headers,
    )


def bearer(text):
    return {"Authorization": f"Bearer {text}"}


class Answering:
    """An app that gives scripted responses, and records the requests' bodies.

    Attributes:
        answer: called with each request and its body; returns a response.
        asked: the request bodies.
    """

    def __init__(self, answer):
        self.answer = answer
        self.asked = []
        self.app = Starlette(routes=[Route("/", self._answer, methods=["GET", "POST"])])

    async def _answer(self, request):
        body = await request.body()
        self.asked.append(body)
        answer = self.answer(request, body)
        return answer if isinstance(answer, Response) else await answer
