"""An issuer of JWTs for `--jwt`. openssl generates its RSA key in a cluster's directory, and signs with it."""

import base64
import json
import time
from pathlib import Path

from machine import run

ISSUER = "https://issuer.invalid"
SUBJECT = "bench"
AUDIENCE = "krita"
LIFETIME_SECONDS = 7 * 24 * 3600


def create_issuer(directory: Path) -> dict[str, str]:
    """Writes a key and its key set. Returns the item for `jwt_issuers`."""
    run("openssl", "genrsa", "-out", "jwt.key", 2048, cwd=directory)
    modulus = run("openssl", "rsa", "-in", "jwt.key", "-noout", "-modulus", cwd=directory).partition("=")[2]
    file = directory / "jwks.json"
    file.write_text(json.dumps({"keys": [{"kty": "RSA", "n": _encode(bytes.fromhex(modulus)), "e": "AQAB"}]}))
    return {"issuer": ISSUER, "audience": AUDIENCE, "jwks_file": str(file)}


def issue(directory: Path) -> str:
    """Returns a JWT that outlasts any workload."""
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": SUBJECT, "exp": int(time.time()) + LIFETIME_SECONDS}
    signed = ".".join(_encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "typ": "JWT"}, claims))
    (directory / "jwt.input").write_text(signed)
    run("openssl", "dgst", "-sha256", "-sign", "jwt.key", "-out", "jwt.signature", "jwt.input", cwd=directory)
    return f"{signed}.{_encode((directory / 'jwt.signature').read_bytes())}"


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
