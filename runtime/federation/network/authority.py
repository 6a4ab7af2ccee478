"""Keeps the coordinator's keys and list of sites, in `sites/` of the run directory.

    authority.key   the random seed of the run's two signing keys
    sites.json      the scheme's name, the default address, and for each site its name,
                    its certificate, the digests of its invitations, the loss that the
                    latest accepts, and the addresses that it knows and should know

One signing key signs the certificates, and the other lets a new site pass the TLS
handshake in order to enrol (see `certificates.py`).

The commands `serve`, `invite` and `revoke` run as separate processes, and any of them
may change the list, so it is never cached. They change it under a lock and replace the
file atomically, so reading needs no lock.
"""

import contextlib
import hashlib
import hmac
import secrets
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple, Self

from msgspec import field
from msgspec.structs import asdict

from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.sites import (
    LIST_FILE,
    MAX_LIST_BYTES,
    VERSION,
    check_version,
    label_sites,
)
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.storage.untrusted_json import (
    StoredRecord,
    from_json,
    parse_json,
    to_json,
)
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.network.addresses import name_this_host, parse_address
from diamond.runtime.federation.network.certificates import (
    AUTHORITY,
    COORDINATOR,
    ENROLMENT,
    KEYS_FOLDER,
)
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.invitation import (
    SECRET_BYTES,
    Invitation,
    format_invitation,
)

KEY_FILE = "authority.key"
MAX_NAME_LENGTH = 40
_SEED_BYTES = 32


class NotServedError(SetupError):
    """`diamondc serve` has not opened a port for this run directory yet."""


class _Site(StoredRecord):
    """A site's entry in the list. An empty string stands for a value that it lacks."""

    invited: str = ""  # the digest of the secret of its unused invitation
    used: str = ""  # the digest of the invitation that gave it `certificate`
    certificate: str = ""
    # This is when the latest invitation expires, in seconds since 1970, or 0 for never.
    expires: int = 0
    # This says whether the invitation in `used` is "held", "spent" or "returned", which
    # `mark_invitation` explains.
    use: str = "spent"
    # This is true from the enrolment until the site has a checkpoint of the run.
    is_new: bool = False
    # These are the first and the last of the steps that its latest invitation gives up.
    gives_up: list[int] = field(default_factory=list)
    address: str = ""  # the coordinator's address, as far as the site has been told

    def __post_init__(self) -> None:
        if self.gives_up:
            StepRange(*self.gives_up)  # This refuses any other number of steps.

    @property
    def is_enrolled(self) -> bool:
        """Whether the site's latest invitation is tied to a key."""
        return bool(self.used) and not self.invited and self.use != "returned"


class _List(StoredRecord):
    """The contents of `sites.json`."""

    name: str
    num_sites: int
    address: str
    sites: dict[int, _Site]
    # These two are not in `_Site`, because they outlast a revocation.
    names: dict[int, str] = field(default_factory=dict)
    addresses: dict[int, str] = field(default_factory=dict)
    given_address: str = ""  # the last `--address` of `serve`

    def find_target(self, site: int) -> str:
        """Returns the address at which a site should look for the coordinator."""
        return self.addresses.get(site, self.address)


class Move(NamedTuple):
    """A site knows the coordinator by an `old` address, instead of the `new` one."""

    old: str
    new: str


class Authority:
    """Invites, enrols and revokes the sites of one run.

    Every method raises `SetupError` if the files cannot be read or written.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> _ = Authority.create(run_dir, name="study", num_sites=2, address="a.org:70")
        >>> Authority.open(run_dir).invite(1)[:9]
        'diamond1_'
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        with self._reading(KEY_FILE):
            seed = bytes.fromhex(files.read_regular(folder, KEY_FILE, 256).decode())
            if len(seed) != _SEED_BYTES:
                raise ValueError
        self._key = certificates.derive_key(seed)
        self._enrolment_seed = hmac.digest(seed, b"enrolment", "sha256")[:SECRET_BYTES]
        self._offer_key = hmac.digest(seed, b"offer", "sha256")
        self._backup_key = hmac.digest(seed, b"memo", "sha256")

    @classmethod
    def create(cls, run_dir: Path, *, name: str, num_sites: int, address: str) -> Self:
        """Makes the keys of a run, or reopens them and keeps its sites.

        Args:
            run_dir: The coordinator's run directory.
            name: The scheme's name.
            num_sites: How many sites the scheme has.
            address: The `HOST:PORT` that invitations name by default. A wildcard host
                such as `0.0.0.0` is replaced by this machine's name. Port 0 is replaced
                later, by the port that the operating system assigns.
        """
        default = parse_address(address)
        if default.is_wildcard:
            default = default._replace(host=name_this_host())
        with wrap_os_errors(f"{run_dir / KEYS_FOLDER} cannot be written"):
            folder = certificates.make_keys_folder(run_dir)
            with files.lock_directory(folder):
                is_new = not presence.exists(folder / LIST_FILE)
                if is_new and not presence.exists(folder / KEY_FILE):
                    seed = secrets.token_hex(_SEED_BYTES)
                    certificates.write_private(folder / KEY_FILE, seed.encode())
                authority = cls(folder)
                listing = _List(name, num_sites, str(default), sites={})
                if not is_new:
                    former = authority._read()
                    listing.sites = former.sites
                    listing.names = former.names
                    listing.addresses = former.addresses
                    listing.given_address = former.given_address
                authority._write(listing)
        return authority

    @classmethod
    def open(cls, run_dir: Path) -> Self:
        """Opens what `create` has made, or raises `NotServedError`."""
        with wrap_os_errors(f"{run_dir / KEYS_FOLDER} cannot be read"):
            if not presence.exists(run_dir / KEYS_FOLDER / LIST_FILE):
                raise NotServedError(
                    f"{run_dir} is not a coordinator's run directory: start "
                    "`diamondc serve` first, and name the directory of its --out"
                )
        return cls(run_dir / KEYS_FOLDER)

    @property
    def num_sites(self) -> int:
        """How many sites the scheme has."""
        return self._read().num_sites

    @property
    def port(self) -> int:
        """The port on which the run was last served, or 0 if it has had none."""
        return parse_address(self._read().address).port

    def label(self, site: int) -> str:
        """Returns a site's number with its name."""
        return label_sites(self._folder.parent, site)

    def find_address(self, site: int) -> str | None:
        """Returns the address that `invite` was last given for a site, if any."""
        return self._read().addresses.get(site)

    def find_expiry(self, site: int) -> int:
        """Returns the `expires` of a site's latest invitation."""
        return self._read().sites.get(site, _Site()).expires

    def record_port(self, port: int) -> None:
        """Puts `port` into the default address of invitations, if that has port 0."""
        with self._editing() as listing:
            default = parse_address(listing.address)
            listing.address = str(default._replace(port=default.port or port))

    def record_address(self, address: str) -> None:
        """Makes the `--address` of `serve` that of all sites, if it is a new one.

        Otherwise, a site keeps any other address with which it was invited.
        """
        with self._editing() as listing:
            if address != listing.given_address:
                listing.given_address = address
                listing.addresses |= dict.fromkeys(listing.sites, address)

    def list_moves(self) -> dict[int, Move]:
        """Returns the sites that have not connected since their address changed."""
        listing = self._read()
        return {
            site: Move(entry.address, listing.find_target(site))
            for site, entry in listing.sites.items()
            if entry.address != listing.find_target(site)
        }

    def note_arrival(self, site: int) -> None:
        """Records that a site has found the coordinator at its present address."""
        with self._editing() as listing:
            if entry := listing.sites.get(site):
                entry.address = listing.find_target(site)

    def invite(
        self,
        site: int,
        address: str | None = None,
        name: str | None = None,
        expires: int = 0,
        gives_up: StepRange | None = None,
    ) -> str:
        """Returns a new invitation, which replaces the site's unused one.

        The site's present certificate stays valid until the invitation is used. If
        `expires` is not 0, the invitation must be used before that time, in seconds
        since 1970. Without `name`, the site keeps the name that it has.

        The invitation accepts the loss of the steps in `gives_up`, which the caller has
        to show. But one that leads a site to another address accepts nothing, since it
        may be meant only for that.
        """
        secret = secrets.token_bytes(SECRET_BYTES)
        with self._editing() as listing:
            target = parse_address(listing.address if address is None else address)
            if address is None and not target.port:
                raise NotServedError("`diamondc serve` has not opened its port yet")
            if target.is_wildcard or not target.port:
                raise SetupError(
                    f"no site can connect to {target}: give the name or the address "
                    "of this machine as the site sees it, and the port"
                )
            _check_index(site, listing)
            if address is not None:
                listing.addresses[site] = str(target)
            if name is not None:
                listing.names[site] = _check_name(name.strip(), site, listing)
            entry = listing.sites.setdefault(site, _Site())
            entry.invited = _digest(secret)
            entry.expires = expires
            entry.use = "spent"
            is_move = entry.address not in ("", str(target))
            entry.gives_up = list(gives_up) if gives_up and not is_move else []
            # A site that has joined before has moved only once it arrives there.
            if not entry.certificate:
                entry.address = str(target)
        invited = self._make_invitation(listing, site, str(target), secret)
        return format_invitation(invited)

    def offer(
        self, site: int, expires: int, address: str | None = None
    ) -> Invitation | None:
        """Returns a site's invitation from `serve`, or None if it has another one.

        Unlike `invite`, this replaces no valid invitation, which may be on its way to
        the site. Its secret is derived from the run's key and the time of expiry, so
        each start of `serve` finds the same one, although none is stored. It
        accepts no loss, since nobody has asked for it.

        Args:
            site: The site's index.
            expires: As in `invite`. It applies only if a new invitation is needed.
            address: Where the site finds the coordinator. By default, that is the
                address that it was last given, or else the one that `serve` listens on.
        """
        with self._editing() as listing:
            _check_index(site, listing)
            entry = listing.sites.setdefault(site, _Site())
            has_expired = 0 < entry.expires < time.time() and not entry.is_enrolled
            if has_expired or not (entry.invited or entry.used):
                entry.invited = _digest(self._derive_secret(site, expires))
                entry.expires = expires
                entry.use = "spent"
                entry.gives_up = []
            secret = self._derive_secret(site, entry.expires)
            if _digest(secret) != (entry.invited or entry.used):
                return None
            if address is not None:
                listing.addresses[site] = address
            target = listing.find_target(site)
            if not entry.is_enrolled:
                entry.address = target
        return self._make_invitation(listing, site, target, secret)

    def _derive_secret(self, site: int, expires: int) -> bytes:
        label = f"{site} {expires}".encode()
        return hmac.digest(self._offer_key, label, "sha256")[:SECRET_BYTES]

    def _make_invitation(
        self, listing: _List, site: int, address: str, secret: bytes
    ) -> Invitation:
        return Invitation(
            name=listing.name,
            site=site,
            address=address,
            fingerprint=certificates.to_fingerprint(self._key.public_key()),
            enrolment_seed=self._enrolment_seed,
            secret=secret,
            site_name=listing.names.get(site, ""),
        )

    def list_enrolled(self) -> set[int]:
        """Returns the sites whose latest invitation is tied to a key."""
        return {site for site, entry in self._read().sites.items() if entry.is_enrolled}

    def mark_invitation(self, site: int, use: str) -> None:
        """Records what has become of the invitation that a site has enrolled with.

        The invitation is "held" from the enrolment on, and then works only with the key
        that the site has enrolled. It is "spent" once the site has agreed to the
        scheme, and then stays tied to that key for good. It is "returned" if the site
        reports a failure before it has agreed, and another key may then enrol with it.
        """
        with self._editing() as listing:
            if (entry := listing.sites.get(site)) and entry.use != "spent":
                entry.use = use

    def revoke(self, site: int) -> bool:
        """Voids a site's certificate and invitation. Returns whether it had either."""
        with self._editing() as listing:
            _check_index(site, listing)
            return listing.sites.pop(site, None) is not None

    def enroll(self, secret: bytes, request: bytes) -> tuple[int, bytes]:
        """Ties an invitation to a key, and returns its site and the certificate.

        Args:
            secret: The invitation's secret, which alone decides the site.
            request: A PEM certificate, of which only the key counts. The same key may
                ask again, since the answer may have been lost.

        Raises:
            RefusedError: If the invitation is not valid for this key.
        """
        try:
            key = certificates.read_public_key(request)
        except Exception:
            # The library raises errors of many classes for a malformed certificate.
            raise RefusedError("the site's key is not on the curve P-256") from None
        digest = _digest(secret)
        problem = "has been replaced or revoked"
        with self._editing() as listing:
            for site, entry in listing.sites.items():
                if entry.used == digest:
                    if certificates.read_public_key(entry.certificate.encode()) == key:
                        return site, entry.certificate.encode()
                    if entry.use != "returned":
                        raise RefusedError(
                            "this invitation has been used already; join with the "
                            "same folder and --out as before, unless a `join` runs "
                            "there; only if that is lost, the site needs a new one "
                            f"from `diamondc invite RUN --site {site}`"
                        )
                usable = entry.used if entry.use == "returned" else entry.invited
                if usable == digest and 0 < entry.expires < time.time():
                    problem = f"for site {site} has expired"
                elif usable == digest and site < listing.num_sites:
                    pem = certificates.sign(f"site {site}", key, AUTHORITY, self._key)
                    entry.invited = ""
                    entry.used = digest
                    entry.use = "held"
                    entry.certificate = pem.decode()
                    entry.is_new = True
                    return site, pem
        raise RefusedError(
            f"this invitation {problem}; ask for a new one, and use it with the --out "
            "that has any checkpoints of this site"
        )

    def identify(self, certificate: bytes) -> int:
        """Returns the site that has a PEM certificate, or raises `RefusedError`."""
        listing = self._read()
        for site, entry in listing.sites.items():
            if entry.certificate.encode() != certificate:
                continue
            if site >= listing.num_sites:
                raise RefusedError(
                    f"the run no longer has a site {site}, but only the sites 0 to "
                    f"{listing.num_sites - 1}; to take the place of one that is "
                    "missing, ask for an invitation with its number"
                )
            return site
        raise RefusedError(
            "this site's certificate has been revoked or replaced, or is newer than "
            "the coordinator's backup; ask for a new invitation, and use it with the "
            "same --out"
        )

    def accepts_loss(self, site: int) -> bool:
        """Returns whether a site's latest invitation gives up any steps."""
        return bool(self._read().sites.get(site, _Site()).gives_up)

    def list_accepted_losses(self) -> dict[int, StepRange]:
        """Returns what the used invitations give up, until their sites have saved."""
        return {
            site: StepRange(*entry.gives_up)
            for site, entry in self._read().sites.items()
            if entry.is_new and entry.gives_up and not entry.invited
        }

    def mark_saved(self, sites: Collection[int]) -> None:
        """Records that sites have a checkpoint, so that they are no longer new."""
        with self._editing() as listing:
            for site in listing.sites.keys() & sites:
                listing.sites[site].is_new = False

    def sign_backup(self, content: bytes) -> str:
        """Returns a signature by which this coordinator knows its own words again."""
        return hmac.digest(self._backup_key, content, "sha256").hex()

    def list_admitted(self) -> dict[bytes, int]:
        """Returns the valid PEM certificates, each with its site."""
        listing = self._read()
        return {
            entry.certificate.encode(): site
            for site, entry in listing.sites.items()
            if entry.certificate and site < listing.num_sites
        }

    def make_server_credentials(self) -> tuple[bytes, bytes, bytes]:
        """Returns the coordinator's credentials for TLS, all as PEM.

        They are a new key, its certificate, and the root certificates against which the
        sites' certificates are verified.
        """
        key = certificates.generate_key()
        pem = certificates.sign(COORDINATOR, key.public_key(), AUTHORITY, self._key)
        enrolment_key = certificates.derive_key(self._enrolment_seed)
        roots = (
            certificates.make_root(name, certificates.to_fingerprint(root.public_key()))
            for name, root in ((AUTHORITY, self._key), (ENROLMENT, enrolment_key))
        )
        return certificates.encode_key(key), pem, b"".join(roots)

    def sign_server(self, name: str, certificate: str) -> str:
        """Returns a server's PEM certificate for the key of a site's `certificate`."""
        key = certificates.read_public_key(certificate.encode())
        return certificates.sign(name, key, AUTHORITY, self._key).decode()

    @contextlib.contextmanager
    def _reading(self, name: str) -> Iterator[None]:
        """Turns an error in reading the file `name` into a `SetupError`."""
        try:
            with wrap_os_errors(f"{self._folder / name} cannot be read"):
                yield
        except ValueError, TypeError, KeyError:
            raise SetupError(
                f"{self._folder / name} is damaged: restore it, or delete "
                f"{KEY_FILE} and {LIST_FILE} there, start `diamondc serve`, invite "
                "every site again, and have each join with its former --out"
            ) from None

    def _read(self) -> _List:
        with self._reading(LIST_FILE):
            data = files.read_regular(self._folder, LIST_FILE, MAX_LIST_BYTES)
            fields = check_version(parse_json(data), self._folder / LIST_FILE)
            listing: _List = from_json(fields, _List)
        for site, entry in listing.sites.items():
            # A stored list may not say which address a site knows.
            entry.address = entry.address or listing.find_target(site)
        return listing

    def _write(self, listing: _List) -> None:
        text = to_json({"version": VERSION, **asdict(listing)}, indent=2) + "\n"
        certificates.write_private(self._folder / LIST_FILE, text.encode())

    @contextlib.contextmanager
    def _editing(self) -> Iterator[_List]:
        """Yields the list under the lock, and saves it if the block has changed it."""
        with (
            wrap_os_errors(f"{self._folder} cannot be written"),
            files.lock_directory(self._folder),
        ):
            listing = self._read()
            before = to_json(listing)
            yield listing
            if to_json(listing) != before:
                self._write(listing)


def _check_index(site: int, listing: _List) -> None:
    if not 0 <= site < listing.num_sites:
        raise SetupError(
            f"there is no site {site}: this run has the sites 0 to "
            f"{listing.num_sites - 1}"
        )


def _check_name(name: str, site: int, listing: _List) -> str:
    if not (name.isprintable() and 0 < len(name) <= MAX_NAME_LENGTH):
        raise SetupError(f"--name takes 1 to {MAX_NAME_LENGTH} printable characters")
    for other, taken in listing.names.items():
        if other != site and taken.casefold() == name.casefold():
            raise SetupError(f"site {other} is `{taken}`: check --site, or rename one")
    return name


def _digest(secret: bytes) -> str:
    return hashlib.sha256(secret).hexdigest()
