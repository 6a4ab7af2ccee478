import io
import re
import time
from unittest import mock

import pytest

from diamond.runtime.base.console import progress
from diamond.runtime.base.console.progress import (
    ProgressLines,
    StatusLine,
    format_duration,
)
from diamond.runtime.base.console.progress_bar import ProgressBar, open_progress


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_terminal_gets_a_bar_and_a_file_gets_lines():
    assert isinstance(open_progress(Terminal()), ProgressBar)
    assert isinstance(open_progress(io.StringIO()), ProgressLines)


def test_an_idle_terminal_has_a_timer_that_spares_a_question():
    display = open_progress(stream := Terminal())
    with display.show_idle(lambda: "waiting for [/Oslo]"):
        with display.pause():
            stream.write("take part?")
            display.note("no")
        display.start(0, 9)
        display.stop()
    before, after = stream.getvalue().split("take part?no\n")
    assert "waiting for [/Oslo]" in before
    assert "waiting for [/Oslo]" in after.rpartition("step 0/9")[2]


def test_a_bar_names_the_steps_of_earlier_losses():
    display = open_progress(stream := Terminal())
    display.start(3, 9)
    display.report_remote_loss(2, 0.5)
    display.report_evaluation(0, {"loss": 4.0})
    display.stop()
    assert "step 3/9  loss 0.5 at step 2" in stream.getvalue()
    assert "held-out loss 4 at step 0" in stream.getvalue()


class Clock:
    """A clock that stands still until it is told otherwise."""

    def __init__(self):
        self.now = 100.0

    def monotonic(self):
        return self.now


@pytest.fixture
def hands(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(progress.time, "monotonic", clock.monotonic)
    return clock


def train(display, first_step, num_steps):
    """Reports steps as the loop does, with a mean at every tenth one."""
    display.start(first_step, num_steps)
    for step in range(first_step + 1, num_steps + 1):
        if step < 10 or progress.needs_step_losses(num_steps, 10):
            display.report_loss(step, 1.0)
        display.advance(step)
        if step % 10 == 0 or step == num_steps:
            display.report_metrics(1.0, 5000.0)
    display.stop()


@pytest.mark.parametrize("kind", [io.StringIO, Terminal])
@pytest.mark.parametrize(
    ("first_step", "num_steps", "steps"),
    [
        (0, 1, [1]),
        (0, 4, [1, 2, 3, 4]),
        (0, 25, [1, 3, 5, 8, 10, 13, 15, 18, 20, 23, 25]),
        (0, 101, [1, *range(20, 101, 10), 101]),
        (0, 300, [1, *range(30, 301, 30)]),
        (200, 300, [210, 240, 270, 300]),
        (3, 6, [4, 5, 6]),
    ],
)
def test_each_tenth_of_a_run_leaves_a_line(hands, kind, first_step, num_steps, steps):
    train(open_progress(stream := kind()), first_step, num_steps)
    shown = re.findall(r"step (\d+): (?:mean )?loss 1", stream.getvalue())
    assert list(map(int, shown)) == steps


def test_a_log_also_gets_lines_between_two_tenths(hands):
    lines = ProgressLines(stream := io.StringIO())
    lines.start(0, 1000)
    for step in range(1, 21):
        hands.now += 0.5
        lines.advance(step)
        if step % 4 == 0:
            lines.report_metrics(1 / step, 5000.0)
    assert stream.getvalue().splitlines() == [
        "step 10: loss 0.125  5,000 examples/s  1% done  8:15 left",
        "step 20: loss 0.0625  5,000 examples/s  2% done  8:10 left",
    ]


def test_the_first_mean_is_told_from_the_losses_before_it(hands):
    stream = io.StringIO()
    lines = ProgressLines(stream)
    lines.start(0, 100)
    hands.now += 6
    lines.report_loss(1, 4.0, is_local=True)
    lines.advance(1)
    lines.report_metrics(2.0, 10.0)
    hands.now += 6
    lines.advance(11)
    assert stream.getvalue().splitlines() == [
        "step 1: loss 4 in this process",
        "step 11: mean loss 2  10 examples/s  11% done  53 s left",
    ]


def test_a_loss_that_arrives_after_its_step_keeps_that_step(hands):
    lines = ProgressLines(stream := io.StringIO())
    lines.start(0, 90)
    lines.advance(7)
    lines.report_loss(7, 0.5)
    hands.now += 6
    lines.advance(8)
    assert stream.getvalue() == "step 7: loss 0.5  7% done\n"


def test_a_slow_step_does_not_repeat_the_figures_of_an_earlier_one(hands):
    stream = io.StringIO()
    lines = ProgressLines(stream)
    lines.start(10, 50)
    lines.report_metrics(2.0, 10.0)
    for step in (11, 12):
        hands.now += 6
        lines.advance(step)
    assert stream.getvalue().splitlines() == [
        "step 11: loss 2  10 examples/s  22% done",
        "step 12: 24% done",
    ]


def test_a_long_note_is_indented_and_keeps_its_paths_whole(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    ProgressBar(stream := Terminal()).note(f"  the run is now in {'a/' * 15}")
    assert stream.getvalue() == f"  the run is now in\n    {'a/' * 15}\n"


def test_a_bar_shows_step_loss_throughput_and_time_left():
    stream = Terminal()
    bar = ProgressBar(stream)
    bar.start(0, 1000)
    bar.advance(50)
    bar.advance(100)
    bar.report_metrics(0.25, 12345.6)
    bar.stop()
    shown = stream.getvalue()
    assert "step 100/1,000  loss 0.25  12,346 examples/s" in shown
    assert "left" in shown


def test_compiling_is_told_from_a_hang():
    stream = Terminal()
    bar = ProgressBar(stream)
    with bar.show_activity("compiling"):
        time.sleep(1.2)
    bar.stop()
    assert "compiling" in stream.getvalue()
    assert "1 s" in stream.getvalue()


def test_an_activity_frees_the_terminal_unless_more_is_shown(monkeypatch):
    def is_cursor_hidden():
        shown = stream.getvalue()
        return shown.rfind("\x1b[?25l") > shown.rfind("\x1b[?25h")

    monkeypatch.setenv("TERM", "xterm")
    bar = ProgressBar(stream := Terminal())
    with bar.show_activity("planning"):
        with bar.show_activity("tracing"):
            pass
        assert is_cursor_hidden()
    assert not is_cursor_hidden()
    bar.start(0, 10)
    with bar.show_activity("evaluating"):
        pass
    assert is_cursor_hidden()
    bar.stop()


def test_lines_say_what_takes_time(hands):
    stream = io.StringIO()
    lines = ProgressLines(stream)
    with lines.show_activity("compiling"):
        assert stream.getvalue() == "compiling ...\n"
    with lines.show_activity("compiling"):
        hands.now += 2.5
    assert stream.getvalue() == ("compiling ...\ncompiling ...\ncompiling took 2.5 s\n")


def test_time_left_is_extrapolated_without_what_happens_once(hands):
    status = StatusLine(step=10, num_steps=110)
    # The first step, one after compiling another program, and one after an evaluation.
    once = {11: 30, 15: 10, 20: 40}
    for step in range(11, 31):
        hands.now += 0.5 + once.get(step, 0)
        if step == 15:
            status.exclude_time(10)
        status.advance(step)
        assert ("left" in status.render()) == (step >= 13)
    assert status.render() == "step 30/110  40 s left"


def test_clock():
    assert [format_duration(each) for each in (0.4, 59, 60, 3600)] == [
        "0 s",
        "59 s",
        "1:00",
        "1:00:00",
    ]


@pytest.mark.parametrize(("rate", "shown"), [(0.262, "0.26"), (0.004, "0.004")])
def test_a_short_and_slow_run_ends_with_a_mean_and_a_rate(rate, shown):
    stream = io.StringIO()
    lines = ProgressLines(stream)
    lines.start(0, 8)
    lines.report_loss(8, 0.053)
    lines.advance(8)
    lines.report_metrics(1.195, rate)
    assert stream.getvalue() == f"step 8: mean loss 1.195  {shown} examples/s\n"


def test_a_long_activity_says_that_it_goes_on(hands, monkeypatch):
    repeat = mock.MagicMock()
    monkeypatch.setattr(progress, "repeat_in_background", repeat, raising=False)
    with ProgressLines(stream := io.StringIO()).show_activity("compiling"):
        repeat.return_value.__enter__.assert_called_once()
        remind, seconds = repeat.call_args.args
        hands.now += seconds
        remind()
    assert stream.getvalue().splitlines()[1] == "still compiling after 1:00"


@pytest.mark.parametrize("kind", [io.StringIO, Terminal])
@pytest.mark.parametrize("second_step", [1, 2])
def test_only_a_step_that_lasts_is_explained(kind, second_step, monkeypatch):
    monkeypatch.setattr(progress, "repeat_in_background", lambda look, *_, **__: look)
    display = open_progress(stream := kind())
    look = display.explain_long_steps(lambda: "computing for 1:10")
    display.start(0, 9)
    for step in (1, second_step):
        display.advance(step)
        look()
    display.stop()
    assert ("computing for 1:10" in stream.getvalue()) == (second_step == 1)
