"""`diamondc compile`: prints an intermediate stage of the compiler.

A `.diamond` file is parsed to a syntax tree, checked to give a *scheme*, turned into a
*plan* (Diamond's IR), traced to a jaxpr, lowered to StableHLO and optimized by XLA. The
command stops at the requested stage and imports only the modules needed so far, so
`--emit ast` and `--emit scheme` never load JAX.
"""

import dataclasses
import json
from pathlib import Path
from typing import Any

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import print_note
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme

REPRESENTATIONS = ("ast", "scheme", "plan", "jaxpr", "stablehlo", "hlo")
# Syntax nodes whose name in the output of `--emit ast` differs from their class.
NODE_NAMES = {
    "Auto": "AutoWord",
    "Call": "CallNode",
    "List": "ListNode",
    "Schedule": "ScheduleNode",
}


@click.command(
    epilog=options.format_examples(
        "diamondc compile my.diamond --emit scheme --set train.steps=100",
        "diamondc compile my.diamond --emit hlo > my.hlo",
    )
)
@options.scheme_file
@click.option(
    "--emit",
    "representation",
    type=click.Choice(REPRESENTATIONS),
    default="plan",
    show_default=True,
    help="The representation to print, from the syntax tree to the optimized HLO.",
)
@options.data_root
@options.devices
@options.overrides
@plugins
def compile(
    file: str,
    representation: str,
    data_root: str | None,
    num_devices: int | None,
    overrides: tuple[str, ...],
) -> None:
    """Print what a scheme is lowered to: its plan, jaxpr or HLO.

    A scheme whose exchanges are not due at every step has several programs; each is
    printed below the names of its exchanges. `scheme` prints the scheme with presets,
    constants, overrides and all defaults filled in.
    """
    if representation == "ast":
        click.echo(_format_syntax_tree(file))
        return
    scheme, source_map = load_scheme(file, overrides)
    if representation == "scheme":
        from diamond.dsl.emit import emit_scheme

        click.echo(emit_scheme(scheme, with_defaults=True), nl=False)
        return

    with freeze_imports():
        from diamond.runtime.assembly.run_storage import open_root
        from diamond.runtime.assembly.session import open_session
        from diamond.runtime.core.data.options import ReadOptions
        from diamond.runtime.extensions.external_models.pretrained.start import (
            warn_of_missing_weights,
        )

    root = open_root(data_root or Path(file).parent, scheme, print_note)
    is_for_target = scheme.accelerator is not None and num_devices is None
    with source_map.locate_errors():
        lacks_weights = warn_of_missing_weights(scheme, root, print_note)
        session = open_session(
            scheme,
            root,
            # Planning uses only shapes. Later stages need a mesh, real or described.
            engine=None if representation == "plan" or is_for_target else "mesh",
            num_devices=num_devices,
            force_virtual=is_for_target,
            reading=ReadOptions(lacks_weights=lacks_weights),
        )
        if representation == "plan":
            from diamond.compiler.plan.text import format_plan

            text = format_plan(session.plan)
        else:
            text = session.program.emit(representation)
    click.echo(text, nl=False)


def _format_syntax_tree(file: str) -> str:
    """Parses a file, without checks or overrides, and returns its tree as JSON."""
    from diamond.dsl.diagnostics.diagnostic import SchemeError
    from diamond.dsl.syntax.parser import parse
    from diamond.dsl.syntax.source_file import read_source

    source = read_source(file)
    tree, diagnostics = parse(source)
    if diagnostics:
        raise SchemeError(diagnostics, source)
    return json.dumps(_node_to_data(tree), indent=2)


def _node_to_data(node: Any) -> Any:
    """Like `dataclasses.asdict`, but records each node's class under "node"."""
    if isinstance(node, tuple):
        return [_node_to_data(child) for child in node]
    if not dataclasses.is_dataclass(node):
        return node
    name = type(node).__name__
    data = {"node": NODE_NAMES.get(name, name)}
    for field in dataclasses.fields(node):
        data[field.name] = _node_to_data(getattr(node, field.name))
    return data
