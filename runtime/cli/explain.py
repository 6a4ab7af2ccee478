"""`diamondc explain`."""

import re
from pathlib import Path
from typing import Any

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.garbage import freeze_imports
from diamond.runtime.cli.output import print_json
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme


@click.command(
    epilog=options.format_examples(
        "diamondc explain examples/digits.diamond",
        "diamondc explain examples/two_sites.diamond --certify",
        "diamondc explain my.diamond --devices 512 --set mesh.host=512",
        "diamondc explain my.diamond --format json",
        "diamondc explain D021",
    )
)
@click.argument("file", metavar="FILE|CODE", type=click.Path())
@click.option(
    "--certify",
    is_flag=True,
    help="Compile, and compare the collectives of the compiled program with the plan.",
)
@click.option(
    "--devices",
    type=click.IntRange(min=1),
    metavar="N",
    help="Compile and certify for the N devices of the mesh, without having them: "
    "virtual devices are used, and nothing runs.",
)
@options.overrides
@plugins
@options.output_format
def explain(
    file: str,
    certify: bool,
    devices: int | None,
    overrides: tuple[str, ...],
    output_format: str,
) -> int:
    """Explain what a scheme does.

    Shows the mesh, what each axis does, the equations of a step, the bytes sent over
    each axis, the memory of a device, parameters and operations. With `interruptions`
    in `hardware`, also what a lost host costs.

    For the code of a diagnostic, such as D021, shows its meaning and how to fix it.
    """
    if re.fullmatch(r"D\d{3}", file):
        if certify or devices or overrides:
            raise click.UsageError(f"`explain {file}` takes no option except --format")
        return _explain_code(file, output_format)
    scheme, source_map = load_scheme(file, overrides)

    with freeze_imports():
        from diamond.compiler.plan.text import plan_to_data
        from diamond.compiler.program.interruptions import interruptions_to_data
        from diamond.runtime.data.open_sites import open_present_sites
        from diamond.runtime.data.sites import SiteDataset
        from diamond.runtime.training.session import open_session, wrap_value_errors

    certify = certify or devices is not None
    with wrap_value_errors():
        present = open_present_sites(scheme, Path(file).parent)
    session = open_session(
        scheme,
        Path(file).parent,
        engine="mesh" if certify else None,
        num_devices=devices,
        are_virtual=devices is not None,
        own_data=present,
    )
    with source_map.locate_errors():
        certificate = session.certify() if certify else None
        plan = session.plan
    if output_format == "text":
        click.echo(session.explain())
        if certificate:
            click.echo(f"\n{certificate}")
        if session.student:
            click.echo(f"\n{session.student.explain()}")
        return 0
    data: dict[str, Any] = {"plan": plan_to_data(plan)}
    data["wire_bytes_per_step"] = plan.wire_bytes()
    if scheme.interruptions is not None:
        data["interruptions"] = interruptions_to_data(session.scheme)
    if isinstance(session.data, SiteDataset):
        data["sites"] = [
            None if index in session.data.absent else site._asdict()
            for index, site in enumerate(session.data.counts)
        ]
    if certificate:
        data["certificate"] = [row._asdict() for row in certificate.rows]
        data["certificate_left_out"] = list(certificate.left_out)
    print_json(data)
    return 0


def _explain_code(code: str, output_format: str) -> int:
    from diamond.dsl.diagnostics.codes import read_sections

    section = read_sections().get(code)
    if section is None:
        raise click.BadParameter(f"there is no diagnostic `{code}`")
    if output_format == "json":
        print_json({"code": code, "explanation": section})
    else:
        click.echo(section)
    return 0
