"""An invitation: one word with all that a site needs to find and trust a coordinator.

diamond1_ and, in base 32, which survives a change of case and needs no quoting:
33 bytes   the fingerprint: the coordinator's public key, compressed
16 bytes   the seed of the run's enrolment key (see `certificates.py`)
16 bytes   the secret that admits one site, once
text       the site's index, the address and the scheme's name, with spaces between
4 bytes    a CRC-32, to notice a word that was cut or mistyped
"""

import base64
import contextlib
import re
import zlib
from dataclasses import dataclass, field

from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network.addresses import parse_address

PREFIX = "diamond1_"
SECRET_BYTES = 16
_FIELDS = re.compile(rb"(.{33})(.{16})(.{16})(\d{1,9}) (\S+) (.+)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Invitation:
    """The contents of an invitation.

    Attributes:
        name: The scheme's name, safe as the name of a folder.
        site: The index of the invited site.
        address: Where the site finds the coordinator, as `HOST:PORT`.
        fingerprint: The public key that has signed the coordinator's certificate.
        enrolment_seed: Gives the key with which a new site passes the TLS handshake.
        secret: Proves to the coordinator that the site was invited.
    """

    name: str
    site: int
    address: str
    fingerprint: bytes
    enrolment_seed: bytes = field(repr=False)
    secret: bytes = field(repr=False)


def format_invitation(invitation: Invitation) -> str:
    """Returns the word that `read_invitation` reads."""
    text = f"{invitation.site} {invitation.address} {_to_folder_name(invitation.name)}"
    data = invitation.fingerprint + invitation.enrolment_seed + invitation.secret
    data += text.encode()
    data += zlib.crc32(data).to_bytes(4)
    return PREFIX + base64.b32encode(data).decode().rstrip("=").lower()


def read_invitation(text: str) -> Invitation:
    """Reads an invitation, ignoring the line breaks and quote marks of an e-mail.

    Raises:
        SetupError: If it is none, or is incomplete. The message does not repeat it.
    """
    word = re.sub(r"[\s>\"'`\u00ad\u200b]", "", text).lower()
    if not word.startswith(PREFIX):
        if re.match(r"diamond\d+_", word):
            raise SetupError(
                "this invitation is from another version of Diamond: install the "
                "version that the coordinator has"
            )
        raise SetupError(
            f"this is not an invitation: expected the word that starts with `{PREFIX}`"
            ", which `diamondc invite` prints at the coordinator"
        )
    body = word.removeprefix(PREFIX).rstrip(".")
    with contextlib.suppress(ValueError, SetupError):
        data = base64.b32decode(body + "=" * (-len(body) % 8), casefold=True)
        match = _FIELDS.fullmatch(data[:-4])
        if match and zlib.crc32(data[:-4]).to_bytes(4) == data[-4:]:
            fingerprint, seed, secret, site, address, name = match.groups()
            return Invitation(
                _to_folder_name(name.decode()),
                int(site),
                str(parse_address(address.decode())),
                fingerprint,
                seed,
                secret,
            )
    raise SetupError(
        "this invitation is incomplete or mistyped: copy all of it, in quotes if it "
        "spans several lines"
    )


def _to_folder_name(name: str) -> str:
    return re.sub(r"[^\w.-]", "_", name)[:60].lstrip(".-") or "run"
