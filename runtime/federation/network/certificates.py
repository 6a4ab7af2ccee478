"""Makes and reads keys and X.509 certificates, on the elliptic curve P-256.

A run has two signing keys. The *authority* signs the coordinator's certificate and
those of the sites. Every invitation contains the authority's public key, by which a
site recognizes the coordinator. The code calls that key the *fingerprint*, although it
is the whole key and not a hash.

The *enrolment key* lets a new site connect before it has a certificate from the
authority. It is needed because Python's gRPC server cannot make client certificates
optional. To check those of enrolled sites, it has to demand one of every client,
including a new site. Every invitation has the seed of the enrolment key, with which a
new site signs a temporary certificate for its own public key. That certificate passes
the TLS handshake and proves that the site holds its private key. It does not admit the
site to the run. Anyone with an invitation could put another site's name into such a
certificate, so the coordinator ignores the names in clients' certificates. It admits a
client only if its exact certificate is in the list of enrolled sites (`authority.py`).
"""

import contextlib
import datetime
import hmac
import os
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from diamond.runtime.base.storage import files

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey

KEYS_FOLDER = "sites"  # in a run directory
AUTHORITY = "Diamond authority"
ENROLMENT = "Diamond enrolment"
SERVER_DOMAIN = ".diamond.invalid"  # It has the coordinator and the sites that listen.
# The coordinator's certificate bears this made-up host name, and sites tell TLS to
# expect it. The certificate thus works at any address. The name is never looked up in
# DNS.
COORDINATOR = f"coordinator{SERVER_DOMAIN}"
_CURVE = ec.SECP256R1()
_PEM = serialization.Encoding.PEM
# Certificates are valid from 1960 to 9999, so that even a machine with a wrong clock
# accepts them. A site is shut out by revoking its certificate, and never by expiry.
_VALID_FROM = datetime.datetime(1960, 1, 1)
_VALID_UNTIL = datetime.datetime(9999, 12, 31, 23, 59, 59)


def generate_key() -> PrivateKey:
    """Returns a new random key."""
    return ec.generate_private_key(_CURVE)


def derive_key(seed: bytes) -> PrivateKey:
    """Returns the key that a random seed stands for."""
    # The scalar gets 255 bits, since it must be below the curve's order.
    scalar = int.from_bytes(hmac.digest(seed, b"key", "sha256")) >> 1
    return ec.derive_private_key(scalar + 1, _CURVE)


def encode_key(key: PrivateKey) -> bytes:
    """Returns a key as PEM."""
    pkcs8 = serialization.PrivateFormat.PKCS8
    return key.private_bytes(_PEM, pkcs8, serialization.NoEncryption())


def decode_key(pem: bytes) -> PrivateKey:
    """Reads what `encode_key` returns, or raises `ValueError` or `TypeError`."""
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, PrivateKey):
        raise ValueError("not an elliptic-curve key")
    return key


def to_fingerprint(key: PublicKey) -> bytes:
    """Returns a public key in its compressed form of 33 bytes.

    The fingerprint is the key itself and not a digest of it, because a site builds its
    root certificate from the key (see `make_root`). A digest would hardly be shorter.
    """
    compressed = serialization.PublicFormat.CompressedPoint
    return key.public_bytes(serialization.Encoding.X962, compressed)


def name_coordinator(fingerprint: bytes) -> str:
    """Returns the text by which a site's files name the key of its coordinator."""
    # This is the key's x coordinate, which follows one byte for the sign of y.
    return f"{int.from_bytes(fingerprint[1:]):x}"


def read_public_key(certificate: bytes) -> PublicKey:
    """Returns the key of a PEM certificate, or raises `ValueError`."""
    key = x509.load_pem_x509_certificate(certificate).public_key()
    if not isinstance(key, PublicKey) or key.curve.name != _CURVE.name:
        raise ValueError("not a key on P-256")
    return key


def make_root(name: str, fingerprint: bytes) -> bytes:
    """Returns a root certificate, as PEM, for the key `fingerprint` under `name`.

    TLS then trusts the certificates that this key has signed. It takes only the name
    and the key from a root, and does not verify the root's own signature, so a
    throwaway key signs it here. A site can thus make the root from its invitation
    alone, before it first connects.

    Raises:
        ValueError: If `fingerprint` is no key.
    """
    key = PublicKey.from_encoded_point(_CURVE, fingerprint)
    is_authority = x509.BasicConstraints(ca=True, path_length=0)
    builder = _describe(name, key, name).add_extension(is_authority, critical=True)
    return builder.sign(generate_key(), hashes.SHA256()).public_bytes(_PEM)


def sign(name: str, key: PublicKey, issuer: str, issuer_key: PrivateKey) -> bytes:
    """Returns a PEM certificate: a server's in `SERVER_DOMAIN`, or else a client's."""
    builder = _describe(name, key, issuer)
    builder = builder.add_extension(x509.BasicConstraints(False, None), critical=True)
    usage = ExtendedKeyUsageOID.CLIENT_AUTH
    if name.endswith(SERVER_DOMAIN):
        usage = ExtendedKeyUsageOID.SERVER_AUTH
        names = x509.SubjectAlternativeName([x509.DNSName(name)])
        builder = builder.add_extension(names, critical=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(_PEM)


def _describe(name: str, key: PublicKey, issuer: str) -> x509.CertificateBuilder:
    return x509.CertificateBuilder(
        issuer_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer)]),
        subject_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]),
        public_key=key,
        serial_number=x509.random_serial_number(),
        not_valid_before=_VALID_FROM,
        not_valid_after=_VALID_UNTIL,
    )


def make_keys_folder(run_dir: Path) -> Path:
    """Returns the folder for keys in a run directory, which only its owner can open."""
    folder = run_dir / KEYS_FOLDER
    files.make_directory(folder)
    with contextlib.suppress(OSError):  # Some file systems have no modes.
        folder.chmod(0o700)
    return folder


def write_private(path: Path, data: bytes) -> None:
    """Atomically writes a file that only its owner can read."""
    with files.open_atomic(path) as file:
        with contextlib.suppress(OSError):
            os.fchmod(file.fileno(), 0o600)
        file.write(data)
