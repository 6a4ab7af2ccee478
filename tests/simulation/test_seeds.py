"""Written and drawn stories of faults keep all invariants, and repeat exactly."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIXED_SEEDS = "20:30"


def simulate(*seeds):
    """Returns the simulator's output, or fails with the first story that has failed."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--exitfirst", *map(str, seeds)],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return done.stdout


def test_fixed_seeds_keep_the_invariants_and_repeat_exactly():
    lines = simulate(23, "written", FIXED_SEEDS).splitlines()
    # A verdict has a digest of the schedule, which the earlier stories must not affect.
    first, repeated = [line for line in lines if line.startswith("seed 23 [")]
    assert first == repeated


@pytest.mark.slow
def test_a_seed_tells_the_same_story_in_another_process():
    story = simulate(25)
    assert "FAULT" in story
    assert story.splitlines()[-1] in simulate(24, 25).splitlines()


@pytest.mark.slow
@pytest.mark.sweep(count=25)
def test_further_stories_keep_the_invariants(seed):
    # Starting the simulator takes as long as many stories, so a seed stands for 20.
    assert "0 of 20 stories failed" in simulate(f"{20 * seed}:{20 * (seed + 1)}")
