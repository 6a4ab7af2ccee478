"""Time to one held-out loss for a model in four stages, against the links' bandwidth.

Run `python -m benchmarks.thin_links.stage_contest COMMAND` with each of these in turn:

    tune [CONTENDER ...]   # steps to the loss
    estimate               # what `explain` says
    paces [CONTENDER ...]  # step times; needs root
    clock [CONTENDER ...]  # fresh seeds; needs root
    report

Four blocks of width 256 learn the default text, on 4,096 tokens a step. `diamond` has
bottlenecks and `rotated(bits = 4)`. Its rivals use `torch.distributed.pipelining` over
gloo, and `torch_stages.py` describes them. The target, the constant rate of AdamW and
the moving average that is judged are those of `benchmarks.thin_links.frontier`.

Each contender gets six trials on the tuning seed, without a network. For each rate, it
then enters its fastest width and schedule. Diamond and the subspace network run by the
clock, in turns, on three seeds that chose nothing. The plain pipeline would take hours,
so its time is its steps on those seeds times its measured step. Two hosts share a core.

Some of this favours Diamond. Its coordinator has a fifth host, whose link has no limit.
PyTorch's schedules ask for a microbatch only once they have finished the one before, so
the rivals wait a round trip for each. Some favours the rivals. Diamond's messages pay
the delay twice, it sends the tokens, it is tuned without its codec, and its width and
microbatches are chosen by `explain` and not by a clock.

The ratios depend on the processor. At 2 Mbit/s, Diamond's hosts keep the cores busy,
whereas the rivals also wait for their links, so a faster processor gains Diamond more.

The target is reached so early that the last stage does most of the learning. The
narrowest boundary that was offered thus won for both, and a narrower one might do
better still. A lower target would ask more of the boundaries.

Results are kept in `benchmarks/results/stage_contest.jsonl`, and what is there is not
measured again: delete its lines to measure anew. The commands that time need a quiet
machine. On another processor, delete the estimates and paces too, since they choose the
schedules. The plain pipeline's paces may stay, because its links set them.
"""

import argparse
import itertools
from pathlib import Path

from benchmarks.common.not_measured import NotMeasuredError
from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.contenders import FRESH_SEEDS
from benchmarks.thin_links.stage_contest import curves, estimates, hosts, report
from benchmarks.thin_links.stage_contest.results import JOURNAL, Results
from benchmarks.thin_links.stage_contest.trials import CONTENDERS, RATES, tune

# What each command may measure; see `Results`.
MEASURERS = {
    "tune": {"curve": curves.train},
    "estimate": {"estimate": estimates.estimate_step},
    "paces": {"pace": hosts.measure_pace},
    "clock": {"clock": hosts.clock_run, "curve": curves.train},
    "report": {},
}


def main() -> None:
    """Measures or reports."""
    arguments = _parse_arguments()
    results = Results(arguments.journal, **MEASURERS[arguments.what])
    contenders, rates = arguments.contenders or CONTENDERS, arguments.rate
    match arguments.what:
        case "tune":
            for contender in contenders:
                print(*tune(contender, results.count_steps), sep="\n")
        case "estimate":
            footing.take(0)
            for rate in rates:
                print(rate, *results.find_entry("diamond", rate))
        case "paces":
            rivals = (x for x in contenders if x != "diamond")
            for contender, rate in itertools.product(rivals, rates):
                print(rate, *results.find_entry(contender, rate))
        case "clock":
            for rate, seed in itertools.product(rates, FRESH_SEEDS):
                # The cores drift, so the contenders take turns at going first.
                for contender in contenders[:: -1 if seed % 2 else 1]:
                    results.find_run(contender, rate, seed)
        case "report":
            rows = report.iter_times(results), [""], report.iter_predictions(results)
            print(*itertools.chain(*rows), sep="\n")
            print(f"\n{report.format_summary(results)}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.thin_links.stage_contest",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("what", choices=MEASURERS)
    parser.add_argument(
        "contenders", nargs="*", choices=[*CONTENDERS, []], metavar="CONTENDER"
    )
    parser.add_argument("--rate", choices=RATES, nargs="+", default=RATES)
    parser.add_argument("--journal", type=Path, default=JOURNAL)
    return parser.parse_args()


if __name__ == "__main__":
    try:
        main()
    except NotMeasuredError as error:
        raise SystemExit(f"an earlier command has to measure this: {error}") from None
