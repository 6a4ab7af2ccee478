r"""The step time and the memory of large models whose stages have hosts of their own.

Nothing is run, and no GPU is needed. The times are those of `diamondc explain`. With
`--compile`, the memory is that of XLA's compiler for an `a100` (`make compilers`):

    python -m benchmarks.large_models.hosted_stages
    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.hosted_stages \
        --compile 8B-bottleneck 8B-rotated

The `rotated` cases stand for pretrained weights, which have no bottleneck. The values
of the weights change neither the time nor the memory of a step.
"""

import argparse
from dataclasses import replace

import diamond
from benchmarks.common.paths import ROOT
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.stages import StageReport, report_stages

EXAMPLE = ROOT / "examples/planning/hosted_stages.diamond"
MICROBATCHES = "parallelism.site.microbatches=64"
ROTATED = ("parallelism.site.compression=rotated(bits = 4)",)
# Llama 3's 70B shape at 8 sites, each of which divides its stage over 4 devices. The
# bandwidth of a `link` is that of one device, so a site has four times as much.
LARGE = (
    "model.layers=80",
    "model.width=8192",
    "model.heads=64",
    "model.boundary.every=10",
    "mesh.site=8",
)
CASES = {
    "8B-bottleneck": (),
    "8B-rotated": (*ROTATED, "hardware.site=400 Mbit/s, 30 ms"),
    "70B-bottleneck": (*LARGE, "hardware.site=25 Mbit/s, 30 ms"),
    "70B-rotated": (*LARGE, *ROTATED, "hardware.site=250 Mbit/s, 30 ms"),
}


def report_case(name: str, *overrides: str, compiles: bool = False) -> StageReport:
    """Returns what `explain` says of the stages in one of `CASES`."""
    scheme = diamond.load(EXAMPLE, [MICROBATCHES, *CASES[name], *overrides])
    if name.endswith("rotated"):
        scheme = replace(scheme, model=replace(scheme.model, boundary=None))
    if name.startswith("70B"):
        scheme = replace(
            scheme,
            mesh=(*scheme.mesh, diamond.Axis("chip", 4)),
            parallelism=(
                *scheme.parallelism,
                diamond.Parallel(diamond.Tensor(), "chip"),
            ),
            hardware=(*scheme.hardware, diamond.Link("chip", 2400e9, 3e-6)),
        )
    hosted = find_hosted_pipeline(scheme)
    assert hosted is not None
    return report_stages(
        hosted, EXAMPLE.parent, find_machine(scheme), compiles=compiles
    )


def main() -> None:
    """Prints the report of each case, and the memory of each of a stage's programs."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", default=CASES, help=", ".join(CASES))
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--set", action="append", default=[], dest="overrides")
    arguments = parser.parse_args()
    for name in arguments.cases:
        report = report_case(name, *arguments.overrides, compiles=arguments.compile)
        print(f"{name}: {report.describe()}")
        for index, stage in enumerate(report.stages):
            sizes = (f"{n} {format_bytes(x)}" for n, x in stage.temporaries.items())
            print(f"  temporaries of stage {index}: {', '.join(sizes)}", flush=True)


if __name__ == "__main__":
    main()
