"""`sample` asks the sites of a served pipeline, between steps and after the end."""

import contextlib
import re
import shutil
import signal
import threading
from functools import partial

import pytest

import diamond
from diamond.runtime.base.storage.run_layout import format_step_name
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.coordinator import serve
from diamond.runtime.federation.generation.relay import TextRelay
from diamond.runtime.federation.generation.responder import Responder
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.inference import placement, served
from diamond.runtime.inference.sample import sample_text
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.causal_graphs import write_causal_project
from tests.helpers.chats import make_turns
from tests.helpers.model_folders import write_chat_project
from tests.helpers.peft_folders import write_peft_folder
from tests.helpers.stages import write_scheme
from tests.helpers.studies import PATIENCE, Consortium, kill

LONG_PROMPT = "the quick brown fox " * 17  # It has more chunks than may be in flight.


class Group(Consortium):
    """A served pipeline whose sites have all files of its folder."""

    def __init__(self, folder, write, monkeypatch):
        (files := folder / "files").mkdir(parents=True)
        super().__init__(folder, write(files).replace("fp64", "fp32"), monkeypatch)
        for home in (folder, *folder.glob("site?")):
            shutil.copytree(files, home, dirs_exist_ok=True)
        self._monkeypatch = monkeypatch
        self._signals = []
        signals = contextlib.nullcontext(self._signals)
        monkeypatch.setattr(serve, "record_stop_signals", lambda: signals)

    def ask_in_training(self, talk):
        """Calls `talk` after step 1, and has the run wait for its first request."""
        has_asked = threading.Event()
        submit = TextRelay.submit

        def submit_and_tell(relay, asker, request):
            submit(relay, asker, request)
            if request:
                has_asked.set()

        def start():
            self.start(talk).add_done_callback(lambda _: has_asked.set())
            assert has_asked.wait(PATIENCE)

        self._monkeypatch.setattr(TextRelay, "submit", submit_and_tell)
        self.coordinator.at[1] = start

    def stay_for(self, talk):
        """Serves with --stay, and presses Ctrl-C once `talk` has returned."""

        def talk_and_stop():
            self.coordinator.wait_for("the sites stay")
            answers = talk(self.run_dir)
            assert read_status(self.run_dir).state == "finished"
            self._signals.append(signal.SIGINT)
            return answers

        self.coordinator.notes.clear()
        talking = self.start(talk_and_stop)
        # No answer may come from a model on this machine.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(placement, "count_device_bytes", lambda device: 0)
            self.train(stays=True)
        assert not self.coordinator.count("has not reached")
        return talking.result(PATIENCE)

    def read_bits(self):
        """Returns all arrays of the sites' last checkpoints."""
        bits = {}
        for site in range(self.num_sites):
            reader = CheckpointReader(self.site_dir(site) / "checkpoints")
            arrays = reader.load_arrays(reader.latest_step(), ("",))
            bits |= {(site, name): x.tobytes() for name, x in arrays.items()}
        return bits


def test_an_imported_model_answers_through_three_stages(tmp_path, monkeypatch):
    notes = []

    def talk(run):
        return "".join(sample_text(run, "a", 5, notes.append, temperature=0))

    group = Group(tmp_path, write_causal_project, monkeypatch)
    group.ask_in_training(partial(talk, group.run_dir))
    group.join = partial(group.join, on_staying=lambda: notes.append("has its result"))
    answer = group.stay_for(talk)
    assert notes.count("has its result") == 3
    assert re.search(r"held-out loss .*\nstaying", "\n".join(group.sites[1].notes))
    assert sum("has no cache" in note for note in notes) == 2
    assert answer == talk(group.run_dir) and len(set(answer.split())) > 2
    assert served.HOW_TO_STAY in notes[-1]
    # Each pause and each token has one line in the log of what has left.
    assert summarize_audit(group.site_dir(1))["sent"]["decoded"]["messages"] == 12
    monkeypatch.setattr(placement, "count_device_bytes", lambda device: 0)
    with pytest.raises(RunError, match=r"weights take .* with --stay"):
        talk(group.run_dir)
    with pytest.raises(RunError, match="run this command at the coordinator"):
        talk(group.site_dir(1))


@pytest.mark.slow
def test_the_text_is_that_of_one_machine_and_training_keeps_its_bits(
    tmp_path, monkeypatch
):
    write = partial(
        write_scheme,
        layers=3,
        mesh="stage = 3",
        model="tied = true; dropout = 0.1",
        train="clip = 0.5",
        steps=40,
    )

    def talk(run):
        return [
            diamond.sample(run, LONG_PROMPT, 9, temperature=0),
            diamond.sample(run, "t", 33, temperature=0),
            diamond.sample(run, "the", 21, seed=-3, top_p=0.9, top_k=9),
        ]

    asked = Group(tmp_path / "asked", write, monkeypatch)
    asked.ask_in_training(partial(diamond.sample, asked.run_dir, LONG_PROMPT, 9))
    answers = asked.stay_for(talk)
    assert asked.coordinator.count("pausing after step") == 1
    assert answers == talk(asked.run_dir / "checkpoints" / format_step_name(40))
    quiet = Group(tmp_path / "quiet", write, monkeypatch)
    quiet.train()
    assert asked.read_bits() == quiet.read_bits()
    with pytest.raises(SetupError, match="has no adapters"):
        diamond.sample(quiet.run_dir, adapter=False)


@pytest.mark.slow
def test_a_finished_run_is_served_again_for_a_chat(tmp_path, monkeypatch):
    def write(root):
        layout = "mesh { s = 2 }; parallelism { pipeline(microbatches = 1) over s }"
        write_chat_project(root, layout)
        write_peft_folder(root / "peft")
        lora = 'rank = 7, base = nf4, start = "peft", tokens = [6, 2], dropout = 0.25'
        changes = ["precision=bf16", f"adapt=lora({lora})", "optimizer=adam(lr = 0.03)"]
        overrides = [f"train.{x}" for x in (*changes, "steps=20")]
        return str(diamond.load(root / "chat.diamond", overrides))

    def talk(run):
        ask = partial(diamond.sample, run, tokens=7, temperature=0)
        return [
            ask("red rose", chat=True),
            ask("red rose", chat=True, adapter=0),
            ask(make_turns("red", "sky", "blue"), temperature=3),
        ]

    def try_without_consent():
        with pytest.raises(served.UnavailableError, match=r"site 0, 1 .* --answer"):
            served.read_offer(group.run_dir)

    group = Group(tmp_path, write, monkeypatch)
    group.ask_in_training(try_without_consent)
    group.join = partial(group.join, answers=False)
    group.train()
    group.join = partial(group.join, answers=True)
    tuned, base, _ = answers = group.stay_for(talk)
    assert answers == talk(group.run_dir)
    assert tuned == "sky" != base


@pytest.mark.slow
def test_a_site_that_is_lost_in_an_answer_is_named(tmp_path, monkeypatch):
    handle = Responder.handle
    pieces = []

    def handle_or_die(responder, link, message):
        if responder._part.is_last and getattr(message, "length", 0) == 3:
            kill()
        handle(responder, link, message)

    def talk():
        with pytest.raises(RunError, match=r"site 2 failed.*ask again once it is back"):
            pieces.extend(sample_text(group.run_dir, "a", 5))

    monkeypatch.setattr(Responder, "handle", handle_or_die)
    group = Group(tmp_path, write_causal_project, monkeypatch)
    group.ask_in_training(talk)
    assert group.train().steps == 30
    assert len(pieces) == 3


@pytest.mark.parametrize(
    "prompt", [[], ["hi"], make_turns("a", "b"), [{"role": "user"}]]
)
def test_a_malformed_conversation_is_refused(prompt, tmp_path):
    with pytest.raises(ValueError, match="the last one must be the user's"):
        diamond.sample(tmp_path, prompt)
