"""A process without a supervisor watches its own steps."""

from diamond.runtime.base.processes import heartbeat


def test_only_a_step_that_stays_the_same_exhausts_the_patience(monkeypatch):
    # The test makes the periodic calls itself, each of which stands for a second.
    monkeypatch.setattr(heartbeat, "repeat_in_background", lambda call, *_, **__: call)
    failures, process = [], heartbeat.Heartbeat(None)
    pass_second = process.watch(3, failures.append)
    for step in range(1, 5):
        process.advance(step)
        for _ in range(3):
            pass_second()
    assert not failures
    pass_second()
    assert [failure.exit_code for failure in failures] == [75]
    assert "no step has finished for 3 s after step 4" in str(failures[0])


def test_a_start_that_reports_its_progress_does_not(monkeypatch):
    monkeypatch.setattr(heartbeat, "repeat_in_background", lambda call, *_, **__: call)
    failures, process = [], heartbeat.Heartbeat(None)
    pass_second = process.watch(2, failures.append)
    for count in range(5):
        process.note(f"{count} tokens so far")
        pass_second()
    assert not failures
    pass_second(), pass_second()
    assert "at the start" in str(failures[0])
