"""A served run in one process: the coordinator here, and each site in a thread."""

import contextlib
import math
import threading
from concurrent.futures import Future
from functools import partial

import numpy as np

from diamond.dsl.load import load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress, Progress
from diamond.runtime.base.storage.steps_at_risk import find_risk
from diamond.runtime.cli.commands.join import _load_served_scheme
from diamond.runtime.federation.coordinator import save_policy
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.serve import ServeOptions, serve_sites
from diamond.runtime.federation.copies.model_writer import ModelWriter
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.site import join
from diamond.runtime.federation.state import site_store
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.site_servers import TIMEOUT, find_closed_port

PATIENCE = 10 * TIMEOUT  # Only a failing test waits for it.
MLP = "mlp { width = 8; layers = 1 }"
TABLE = """table {
  files = "site{site}.csv"; inputs = [age, dose]; categories = [ward]; target = sick
  scale = standard; batch = 24; partition = files
}"""
PRIVATE_TABLE = TABLE.replace(
    "scale = standard",
    """known = [
    among(column = ward, values = [w0, w1, w2, w3]),
    among(column = sick, values = ["no", "yes"]),
  ]""",
)


def write_scheme(
    clauses, *, sites=2, train="", steps=16, data=TABLE, model=MLP, chips=""
):
    return f"""
        model {model}
        data {data}
        train {{ optimizer = adam(lr = 0.03); steps = {steps}; {train} }}
        mesh {{ site = {sites}; {"chip = 2" if chips else ""} }}
        {chips}
        replicas over site {{ {clauses} }}
    """


def write_table(path, site):
    """Each site has older patients, more rows and more wards than the one before."""
    rng = np.random.default_rng(site)
    lines = ["name,age,dose,ward,sick"]
    for row in range(120 + 40 * site):
        age, dose = rng.normal(50 + 4 * site, 10), rng.normal()
        sick = "yes" if age / 10 + dose + rng.normal() > 5.4 else "no"
        lines.append(f"p{site}x{row},{age:.1f},{dose:.2f},w{row % (2 + site)},{sick}")
    path.write_text("\n".join(lines) + "\n")


class KilledError(Exception):
    """Ends a site or the coordinator in the middle of a run."""


class Watcher(Progress):
    """Collects notes, and runs `at[step]` once when that step is reached."""

    def __init__(self):
        self.notes, self.activities, self.at = [], [], {}
        self._changed = threading.Condition()

    def advance(self, step):
        self.at.pop(step, lambda: None)()

    def note(self, text):
        with self._changed:
            self.notes.append(text)
            self._changed.notify_all()

    def show_activity(self, activity):
        self.activities.append(activity)
        return super().show_activity(activity)

    def count(self, text):
        return sum(text in note for note in self.notes)

    def wait_for(self, text, count=1):
        with self._changed:
            assert self._changed.wait_for(lambda: self.count(text) >= count, PATIENCE)


def run_in_background(function):
    future = Future()

    def run():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def kill():
    raise KilledError


class Consortium:
    """The folders and processes of one study, whose `text` may be changed."""

    def __init__(self, folder, text, monkeypatch, num_sites=None):
        self.folder, self.text = folder, text
        self.address = f"127.0.0.1:{find_closed_port()}"
        self.num_sites = num_sites or load_text(text)[0].mesh[0].size
        self.run_dir = folder / "coordinator"
        self.coordinator = Watcher()
        self.sites = [Watcher() for _ in range(self.num_sites)]
        self.shown, self.invitations, self._futures = [], {}, []
        (folder / "all").mkdir()
        for site in range(self.num_sites):
            (folder / f"site{site}").mkdir()
            for name in ("all", f"site{site}"):
                write_table(folder / name / f"site{site}.csv", site)
        monkeypatch.setattr(join, "REDIAL_SECONDS", 0.05)
        # Which steps are saved must not depend on how fast the test runs.
        if "checkpoint =" in text:
            monkeypatch.setattr(save_policy, "SAVE_SECONDS", math.inf)
        receive = SiteGateway.receive
        monkeypatch.setattr(
            SiteGateway, "receive", lambda *x: self._raise_failures() or receive(*x)
        )
        # Orbax numbers its operations per process, and mixes up those of two threads.
        lock = threading.RLock()
        for name in ("save", "restore", "update_scheme"):
            method = getattr(ModelStore, name)
            monkeypatch.setattr(ModelStore, name, _locked(method, lock))
        monkeypatch.setattr(ModelWriter, "save", _locked(ModelWriter.save, lock))
        # A write must therefore not go on in the background, beyond that lock.
        save = site_store.SiteStore.save
        monkeypatch.setattr(
            site_store.SiteStore,
            "save",
            lambda *arguments, **options: save(*arguments, **options | {"waits": True}),
        )
        for name in ("save", "restore", "adopt", "load"):
            method = getattr(site_store.SiteStore, name)
            monkeypatch.setattr(site_store.SiteStore, name, _locked(method, lock))

    def site_dir(self, site):
        return self.folder / f"site{site}" / "run"

    def serve(self, **options):
        options = ServeOptions(
            root=self.folder,
            run_dir=self.run_dir,
            listen=self.address,
            timeout=TIMEOUT,
            **options,
        )
        return serve_sites(load_text(self.text)[0], options, self.coordinator)[1]

    def join(self, site, policy=None, **options):
        self.coordinator.wait_for("listening")
        if site not in self.invitations:
            risk = find_risk(self.run_dir)
            self.invitations[site] = Authority.open(self.run_dir).invite(
                site, gives_up=risk and risk.steps
            )
        root = self.site_dir(site).parent
        defaults = {"ask_consent": lambda text, *_: self.shown.append(text)}
        options = join.JoinOptions(
            root=root,
            run_dir=self.site_dir(site),
            load=partial(_load_served_scheme, policy=policy),
            policies={root / "policy.sent": policy} if policy else {},
            timeout=TIMEOUT,
            **defaults | options,
        )
        invitation = self.invitations[site]
        return join.join_run(invitation, "study", options, self.sites[site])[0]

    def join_until_done(self, site, policy=None):
        while True:
            with contextlib.suppress(KilledError):
                return self.join(site, policy)

    def start(self, function):
        """Runs a site in a thread, whose failure ends the coordinator's wait."""
        future = run_in_background(function)
        self._futures.append(future)
        return future

    def _raise_failures(self):
        for future in self._futures:
            if future.done():
                future.result()

    def start_sites(self, policy=None, sites=None):
        sites = range(self.num_sites) if sites is None else sites
        return [
            self.start(partial(self.join_until_done, site, policy)) for site in sites
        ]

    def train(self, policy=None, **options):
        """Returns the coordinator's result, once the sites have theirs."""
        futures = self.start_sites(policy)
        while True:
            with contextlib.suppress(KilledError):
                result = self.serve(**options)
                break
        for future in futures:
            assert future.result(PATIENCE).metrics == result.metrics
        return result

    def train_again(self, **options):
        """Like `train`, with sites that come only once the coordinator is back."""
        self.coordinator.notes.clear()
        return self.train(**options)

    def simulate(self):
        session = open_session(load_text(self.text)[0], self.folder / "all")
        return run_session(session, self.folder / "all" / "run", NoProgress())

    def assert_all_have_the_model_of(self, run_dir, bound=0.0):
        expected = read_run(run_dir)
        for folder in (self.run_dir, *map(self.site_dir, range(self.num_sites))):
            run = read_run(folder)
            assert (run.step, run.tensors.keys()) == (
                expected.step,
                expected.tensors.keys(),
            )
            for name, tensor in expected.tensors.items():
                np.testing.assert_allclose(run.tensors[name], tensor, 0, bound)

    def assert_equal_to_simulation(self, result):
        simulated = self.simulate()
        self.assert_all_have_the_model_of(self.folder / "all" / "run", 1e-6)
        assert (result.steps, result.best_step) == (
            simulated.steps,
            simulated.best_step,
        )
        for name, value in simulated.metrics.items():
            if name == "replica_distance" or name.startswith("own_"):
                assert name not in result.metrics  # Served sites do not disclose them.
            else:
                np.testing.assert_allclose(result.metrics[name], value, 0, 1e-6)
        return simulated


def _locked(method, lock):
    def run(*arguments, **options):
        with lock:
            return method(*arguments, **options)

    return run
