"""Click options and arguments shared by several `diamondc` subcommands.

Each one is a decorator that adds a parameter to a command. For example,
`@options.overrides` adds `--set` and passes its values as `overrides`. In the help
texts, a *scheme* is a `.diamond` file and an *exchange* is a synchronization of
replicas. `diamondc check` imports this module, so it must not import JAX.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from diamond.dsl.needs import Option
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.storage.visibility import is_listed
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.cli import project
from diamond.runtime.cli.output import print_note
from diamond.runtime.failures import DEFAULT_HEARTBEAT_SECONDS


class LocalPath(click.Path):
    """The type of a parameter that takes a `Path`, and refuses a URL."""

    def to_path(self, value: str | os.PathLike[str]) -> Path:
        """Converts the argument."""
        return to_local_path(value)

    def convert(
        self,
        value: str | os.PathLike[str],
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> Path:
        """Returns the path, once it has passed the checks of `click.Path`."""
        path = self.to_path(value)
        # Looking up a directory that another host is about to create would hide it.
        if self.exists or self.file_okay or is_listed(path):
            super().convert(value, param, ctx)
        return path


class RunToWrite(LocalPath):
    """The type of a run directory that may be in a bucket, which is not contacted."""

    def to_path(self, value: str | os.PathLike[str]) -> Path:
        """Returns the directory, or its local copy."""
        from diamond.runtime.assembly.run_storage import to_run_path

        return to_run_path(value)


class RunToRead(LocalPath):
    """The type of a run directory that may be in a bucket, and is read at once."""

    def to_path(self, value: str | os.PathLike[str]) -> Path:
        """Returns the directory, or its local copy."""
        from diamond.runtime.assembly.run_storage import open_to_read

        return open_to_read(value, lambda text: print_note(as_warning(text)))


def list_given_options() -> list[Option]:
    """Returns the flags on the command line that not every engine may support."""
    context = click.get_current_context()
    given = {
        f"`{parameter.opts[0]}`"
        for parameter in context.command.params
        if context.get_parameter_source(str(parameter.name))
        is ParameterSource.COMMANDLINE
    }
    return [option for option in Option if option.value in given]


overrides = click.option(
    "--set",
    "overrides",
    metavar="PATH=VALUE",
    multiple=True,
    help="Replace a value of the scheme, such as train.steps=100. May be repeated.",
)

output_format = click.option(
    "--format",
    "output_format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Output format. If a command fails without a result, stdout stays empty.",
)

member = click.option(
    "--member",
    type=click.IntRange(min=0),
    metavar="N",
    help="Use the own model of this replica, counted from 0, and not the replicas' "
    "mean. In an ensemble or a population, use this model.",
)

devices = click.option(
    "--devices",
    "num_devices",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of devices, by default as many as the mesh has. On a CPU they are "
    "virtual. With a divisor of that number, such as 1, the mesh is folded onto them.",
)

trial_devices = click.option(
    "--devices",
    "num_devices",
    type=click.IntRange(min=1),
    metavar="N",
    help="Fold each mesh onto at most so many devices. With as many as a mesh has, it "
    "is computed as by `run`. By default, that of a small model is folded onto one.",
)

out = click.option(
    "--out",
    type=LocalPath(file_okay=False),
    metavar="DIR",
    help="Directory for checkpoints and metrics; by default, runs/NAME with the "
    "scheme's name.",
)

out_anywhere = click.option(
    "--out",
    type=RunToWrite(file_okay=False),
    metavar="DIR",
    help="Directory for checkpoints and metrics, or s3://BUCKET/FOLDER or "
    "gs://BUCKET/FOLDER; by default, runs/NAME with the scheme's name.",
)


def _locate_configs(
    context: click.Context, _: click.Parameter, root: str | None
) -> str | None:
    """Click callback that says where the configs of pretrained models are read from.

    Checking a scheme already needs them, since they give the model's sizes.
    """
    if root is not None:
        from diamond.runtime.assembly.run_storage import read_configs_from

        context.with_resource(read_configs_from(root))
    return root


data_root = click.option(
    "--data-root",
    callback=_locate_configs,
    metavar="DIR",
    help="Where the scheme's data and weights are: a directory, s3://BUCKET/FOLDER or "
    "gs://BUCKET/FOLDER; by default, the scheme's directory, or for `join` the "
    "current one.",
)

DEFAULT_RESTARTS = 3

heartbeat = click.option(
    "--heartbeat",
    "heartbeat_timeout",
    type=click.IntRange(min=2),
    default=DEFAULT_HEARTBEAT_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="Time without a heartbeat after which a process is considered lost.",
)

overlap = click.option(
    "--overlap/--no-overlap",
    # None leaves the choice to the runtime, unlike an explicit `--no-overlap`.
    default=None,
    help="Overlap delayed exchanges with the following steps, which on CPUs doubles "
    "the virtual devices. By default, enabled only with several processes.",
)

resize = click.option(
    "--resize",
    is_flag=True,
    help="Resume from a checkpoint with a different number of replicas over the mesh's "
    "outermost axis.",
)

change = click.option(
    "--change",
    is_flag=True,
    help="Resume from a checkpoint even if settings have changed, such as the learning "
    "rate, the batch size or the compression. The changes are logged in metrics.jsonl.",
)

fresh = click.option(
    "--fresh",
    is_flag=True,
    help="Start from step 0 even if the directory has a run. That run is kept beside "
    "it, as NAME.old-1.",
)

branch_from = click.option(
    "--branch-from",
    metavar="CHECKPOINT",
    help="Start a new run in --out from a checkpoint of another run, such as "
    "runs/a/checkpoints/step-00001000, which may be in a bucket. The optimizer and the "
    "order of the data continue from that step, and the other run is only read. "
    "Settings may differ as when resuming. The same command later resumes the new run.",
)

served_branch_from = click.option(
    "--branch-from",
    type=LocalPath(),
    metavar="CHECKPOINT",
    help="Start a new run in --out from a checkpoint that the sites keep of another "
    "served run, such as runs/a/checkpoints/step-00001000. The coordinator and each "
    "site name it within their own directory of that run, and the sites need new "
    "invitations. Settings may differ as when resuming.",
)

tensorboard = click.option(
    "--tensorboard",
    is_flag=True,
    help="Also write TensorBoard logs to the run directory, for "
    "`tensorboard --logdir runs`. Requires the extra `tensorboard`.",
)

profile = click.option(
    "--profile",
    is_flag=True,
    help="Write JAX's trace of five compiled steps to profile/ in the run directory.",
)

policy = click.option(
    "--policy",
    "policy_file",
    type=click.Path(),
    metavar="FILE",
    help="A policy file that limits what this site may send to others. A scheme that "
    "violates it is rejected before any data is opened.",
)

site = click.option(
    "--site",
    type=click.IntRange(min=0),
    required=True,
    metavar="N",
    help="Index of the site, from 0.",
)


def _find_runs(
    context: click.Context, parameter: click.Parameter, paths: tuple[Path, ...]
) -> tuple[Path, ...]:
    """Click callback that replaces each project's folder by all its runs."""
    return tuple(run for x in paths for run in project.list_project_runs(x) or [x])


runs = click.argument(
    "runs",
    nargs=-1,
    metavar="[RUN]...",
    type=RunToRead(file_okay=False),
    callback=_find_runs,
)


def one_run[F: Callable[..., Any]](
    path_type: LocalPath, *, required: bool = False
) -> Callable[[F], F]:
    """Returns the argument RUN, for which a project stands if it has only one run."""
    return click.argument(
        "run",
        type=path_type,
        required=required,
        callback=lambda _context, _parameter, path: project.find_run(path),
    )


scheme_file = click.argument(
    "file",
    type=click.Path(),
    required=False,
    callback=lambda _context, _parameter, name: project.find_scheme(name),
)


def _find_schemes(
    context: click.Context, parameter: click.Parameter, names: tuple[str, ...]
) -> tuple[str, ...]:
    """Click callback that replaces each folder, or no argument, by its only scheme."""
    return tuple(map(project.find_scheme, names or [None]))


scheme_files = click.argument(
    "files", nargs=-1, type=click.Path(), callback=_find_schemes
)


def format_examples(*lines: str) -> str:
    """Formats example command lines for the `epilog` of a click command."""
    # A line containing only `\b` stops click from rewrapping the paragraph.
    return "\n".join(["\b", "Examples:", *(f"  {line}" for line in lines)])
