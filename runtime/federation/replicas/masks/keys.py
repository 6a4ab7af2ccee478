"""Derives the masks from the sites' keys, and applies them.

Each site makes an *offer*. It has the public half of the site's *lasting key*, the
P-256 key with which the site enrolled and which it keeps on disk. It also has a fresh
X25519 public key, and `min_givers`, the fewest sites over which its held-out metrics
may be summed. The site signs the last two with its lasting key, so the coordinator
cannot replace them. From the offers of all sites, each pair of sites derives a secret.
For each message, the key derivation function HKDF turns that secret into a key, and the
cipher AES-256-CTR expands the key into random bytes. These are the mask, which the site
with the lower index adds to its values and the other subtracts.

Site 0 also gives all sites a common key, with which they verify the totals (see
`tags.py`). It travels as one *seal* for each site, an encryption that only this site
can undo. docs/algorithms/masked.md describes the whole protocol.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, x25519
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from diamond.compiler.exchange.payloads.limbs import LIMB_MASK, carry
from diamond.runtime.actors.messages import Array
from diamond.runtime.base.storage.masks import name_roster
from diamond.runtime.federation.messages.protocol import PolicyError, refuse, require
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.replicas.masks.numbers import split_limbs
from diamond.runtime.federation.replicas.masks.tags import (
    TAG_LIMBS,
    Stream,
    compute_tag,
    draw_weights,
)

Offer = list[str]
SEAL_WORDS = 8  # A site's seal has this many words of 32 bits.
_ECDSA = ec.ECDSA(hashes.SHA256())
_decode_point = partial(certificates.PublicKey.from_encoded_point, ec.SECP256R1())
_OFFER = re.compile(r"[0-9a-f]{66} [0-9a-f]{64} [0-9]{1,3} ([0-9a-f]{2}){8,72}")


def digest(*values: Any) -> str:
    """Returns the SHA-256 of JSON values."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


def is_offer(value: Any) -> bool:
    """Returns whether a JSON value has the form of an offer."""
    is_texts = type(value) is list and list(map(type, value)) == [str] * 4
    return is_texts and bool(_OFFER.fullmatch(" ".join(value)))


def list_met_minimums(offers: Iterable[Offer]) -> list[int]:
    """Returns the `min_givers` of those sites that give their metrics.

    A site contributes its held-out metrics to the masked sum only if at least
    `min_givers` sites do, itself included.
    """
    least = [int(offer[2]) for offer in offers if int(offer[2])]
    # When one site withholds its metrics, too few may remain for another site's
    # minimum, so this repeats until all remaining minimums are met.
    while least and max(least) > len(least):
        least.remove(max(least))
    return least


class Masker:
    """Makes one site's masks, from a fresh secret key that exists only in memory.

    Args:
        key: The site's P-256 key, as PEM.
        site: The site's index.
        run: The name of the run.
        min_givers: The fewest sites with whose metrics its own may be added up, itself
            included, or 0 if it gives none.

    Attributes:
        offer: The signed public keys and `min_givers` that the other sites need from
            this one.
        gives_metrics: Whether the accepted offers meet `min_givers`.
    """

    def __init__(self, key: bytes, site: int, run: str, min_givers: int) -> None:
        self._site = site
        self._run = run
        self._secret = x25519.X25519PrivateKey.generate()
        self._signer = certificates.decode_key(key)
        signed = self._secret.public_key().public_bytes_raw().hex(), str(min_givers)
        signature = self._signer.sign(self._state(site, *signed), _ECDSA)
        own = certificates.to_fingerprint(self._signer.public_key())
        self.offer = [own.hex(), *signed, signature.hex()]
        self._publics: dict[int, certificates.PublicKey] = {}
        self._shared: dict[int, bytes] = {}
        self._count = 0

    def _state(self, site: int, *signed: str) -> bytes:
        """Returns the bytes that a site signs, which tie its offer to this run."""
        return json.dumps(["diamond masks", self._run, site, *signed]).encode()

    def accept(self, offers: Any, num_sites: int) -> str:
        """Derives a secret with each other site, and returns the code of all keys.

        Raises:
            PolicyError: Unless each site has signed its offer with a key of its own.
        """
        is_whole = isinstance(offers, list) and len(offers) == num_sites
        require(
            is_whole and all(map(is_offer, offers)), "masks without all sites' keys"
        )
        require(len({x[0] for x in offers}) == num_sites, "masks with a key used twice")
        if offers[self._site][0] != self.offer[0]:
            raise PolicyError(
                f"the sums of this run are masked with another key for site "
                f"{self._site}: restore this site's run directory, or start a new study"
            )
        for site, (key, fresh, terms, signature) in enumerate(offers):
            try:
                signer = self._publics[site] = _decode_point(bytes.fromhex(key))
                state = self._state(site, fresh, terms)
                signer.verify(bytes.fromhex(signature), state, _ECDSA)
                public = x25519.X25519PublicKey.from_public_bytes(bytes.fromhex(fresh))
                self._shared[site] = self._secret.exchange(public)
            except InvalidSignature, ValueError:
                refuse(f"masks with a key that site {site} has not signed")
        del self._shared[self._site]
        self._session = digest(offers)
        self._code = name_roster(offers)
        self.gives_metrics = int(self.offer[2]) in list_met_minimums(offers)
        return self._code

    def seal(self) -> Array:
        """Returns the common key, sealed for each site, if this is site 0.

        Every other site returns zeros, so the sum over all sites is the seals of site
        0.
        """
        seals = np.zeros((len(self._publics), SEAL_WORDS), np.uint32)
        # Site 0 runs the key exchange with its own public key, and takes the result as
        # the common key, which nobody else can compute. A site's seal is that key XOR
        # the secret that site 0 shares with the site.
        if self._site == 0:
            seals[:] = [self._derive_seal(site) for site in range(len(seals))]
            seals ^= self._derive_seal(0)
        return seals

    def unseal(self, seals: Array) -> None:
        """Recovers the common key. A forged seal makes `verify` fail later."""
        self._common = (seals[self._site] ^ self._derive_seal(0)).tobytes()
        self._weights = draw_weights(_open_stream(self._common, self._session))

    def _derive_seal(self, site: int) -> Array:
        """Returns the secret words that this site shares with `site`."""
        # The words come from the lasting keys, so a site that returns derives the same.
        secret = self._signer.exchange(ec.ECDH(), self._publics[site])
        stream = _open_stream(secret, digest("diamond seal", self._run, self._code))
        return np.frombuffer(stream(4 * SEAL_WORDS), "<u4")

    def mask(self, arrays: Sequence[Array], context: str) -> list[Array]:
        """Returns masked arrays, followed by their masked tag.

        The masks cancel only among sites that pass the same `context` and have called
        this method equally often. In an unsigned array, the addition of a mask wraps
        around, for example modulo 256 in `uint8`. An `int32` array holds wide integers,
        each split along the last dim into *limbs* of 24 bits.
        """
        assert self._shared
        self._count += 1
        self._info = digest(self._session, self._count, context)
        # The tag depends on each number's sign. The top limb shows the sign only once
        # the overflow of the lower limbs has been carried into it.
        masked = [_carry(np.array(x)) for x in arrays]
        masked.append(self._make_tag(masked, adds_pad=self._site == 0))
        for peer, secret in self._shared.items():
            stream = _open_stream(secret, self._info)
            combine = np.add if self._site < peer else np.subtract
            for x in masked:
                noise = np.frombuffer(stream(x.nbytes), x.dtype.newbyteorder("<"))
                noise = noise & LIMB_MASK if x.dtype == np.int32 else noise
                combine(x, noise.reshape(x.shape), out=x)
        # The low 24 bits of a masked limb are uniformly random, but the bits above them
        # depend on the secret value and could betray it. They are therefore carried
        # into the next limb before sending, as in long addition.
        return list(map(_carry, masked))

    def verify(self, totals: Sequence[Array]) -> list[Array]:
        """Checks the totals of the arrays last given to `mask`, and strips their tag.

        Raises:
            PolicyError: Unless they are the true sums over all sites.
        """
        *totals, tag = map(_carry, totals)
        if not np.array_equal(tag, _carry(self._make_tag(totals, adds_pad=True))):
            raise PolicyError(
                "a total is not the sum of what the sites have sent: it was changed, "
                "or a site is missing from it or was told other things than this one; "
                "nothing more was sent"
            )
        return totals

    def _make_tag(self, arrays: Sequence[Array], *, adds_pad: bool) -> Array:
        stream = _open_stream(self._common, self._info)
        tag = compute_tag(arrays, self._weights, stream, adds_pad=adds_pad)
        return split_limbs([tag], TAG_LIMBS)


def _open_stream(secret: bytes, info: str) -> Stream:
    key = HKDF(hashes.SHA256(), 32, salt=None, info=info.encode()).derive(secret)
    # Each key is used for one message only, so the nonce may be constant.
    cipher = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()
    return lambda size: cipher.update(bytes(size))


def _carry(x: Array) -> Array:
    """Moves the overflow of each limb into the next, and leaves other arrays alone.

    Equal numbers then have equal limbs.
    """
    if x.dtype != np.int32:
        return x
    # A single number is carried in plain Python, which is far faster than a NumPy call
    # for each limb.
    if x.size == x.shape[-1]:
        return np.array(carry(x.ravel().tolist()), np.int32).reshape(x.shape)
    return np.stack(carry(list(np.moveaxis(x, -1, 0))), axis=-1)
