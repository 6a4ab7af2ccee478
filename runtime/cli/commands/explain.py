"""`diamondc explain`: describes a `.diamond` file or a diagnostic code.

For a file (a *scheme*), the report is derived from its *plan*, the compiler's
intermediate representation, and needs no devices. `--certify` also compiles the step
and prints a *certificate*, which compares the collectives in the HLO with the plan.
"""

import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from diamond.compiler.backend.collector import pause_collector
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.vocabulary import Policy
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import print_diagnostics, print_json, print_note
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import (
    key_by_ledger,
    load_policy,
    load_scheme,
    warn_of_spent_budgets,
)
from diamond.runtime.cli.site_data import site_data

if TYPE_CHECKING:
    from diamond.compiler.cost.machine import Machine
    from diamond.compiler.plan import Plan
    from diamond.compiler.program.certificate.certify import Certificate
    from diamond.runtime.core.training.session import Session


@click.command(
    epilog=options.format_examples(
        "diamondc explain my.diamond",
        "diamondc explain my.diamond --certify",
        "diamondc explain my.diamond --devices 512 --set mesh.host=512",
        "diamondc explain my.diamond --format json",
        "diamondc explain study.diamond --site 1 --site-data site.diamond",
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
    "num_devices",
    type=click.IntRange(min=1),
    metavar="N",
    help="Compile and certify on N virtual devices, without running anything.",
)
@click.option(
    "--site",
    type=click.IntRange(min=0),
    metavar="N",
    help="Check this site's data as `join` would, and show what would leave it.",
)
@click.option(
    "--hosts",
    "num_hosts",
    type=click.IntRange(min=1),
    metavar="N",
    help="With --site, the number of sites as `serve --hosts` counts them; by default, "
    "the size of the outermost axis.",
)
@click.option(
    "--engine",
    type=click.Choice(["mesh", "actors"]),
    help="Answer for this engine; by default, for the one that suits the links.",
)
@options.data_root
@options.overrides
@options.policy
@site_data
@plugins
@options.output_format
def explain(
    file: str,
    certify: bool,
    num_devices: int | None,
    overrides: tuple[str, ...],
    output_format: str,
    site: int | None,
    num_hosts: int | None,
    policy_file: str | None,
    descriptions: Descriptions | None,
    data_root: str | None,
    engine: str | None,
) -> None:
    """Show what a scheme does, whether it fits, and what it costs.

    If `hardware` names a `device`, the output begins with whether the run fits in
    device memory (VRAM), its wall-clock time, its cost if there is a `price`, and which
    device or link sets its pace. For sites on low-bandwidth links, it assumes `serve`,
    and adds what the coordinator needs. The figures are estimates, and need none of the
    devices.

    Then come the mesh and the role of each axis, the equations of a step, the bytes
    sent over each axis, the memory per device, and the numbers of parameters and
    operations. If `hardware` declares `interruptions`, the cost of losing a host
    follows.

    If each stage of a pipeline can have a host of its own, a section has each stage's
    memory, upload and idle time, and the time of a simulated step, relayed and direct.

    Given the code of a diagnostic, such as D021, the command shows its meaning and how
    to fix it.
    """
    if num_hosts and site is None:
        raise click.UsageError("--hosts counts the sites of a served run: add --site N")
    is_code = re.fullmatch(r"D\d{3}", file)
    if engine and (is_code or site is not None):
        raise click.UsageError(
            "--engine has no effect on a code or with --site: omit it"
        )
    if is_code:
        if certify or num_devices or overrides or policy_file or site is not None:
            raise click.UsageError(f"`explain {file}` takes no option except --format")
        _explain_code(file, output_format)
        return
    if site is not None:
        if certify or num_devices or output_format == "json":
            raise click.UsageError("--site takes no --certify, --devices or --format")
        if data_root:
            raise click.UsageError(
                "--site reads the site's own files: omit --data-root"
            )
        _explain_site(file, overrides, site, num_hosts, policy_file, descriptions)
        return
    if descriptions:
        raise click.UsageError("--site-data is one site's: add --site N")
    policy = load_policy(policy_file)
    policies = key_by_ledger(policy, policy_file)
    scheme, source_map = load_scheme(file, overrides, policy=policy)
    spent = warn_of_spent_budgets(scheme, source_map, policies)
    print_diagnostics(spent, source_map.file)

    # Import JAX only after the scheme has loaded, so that errors appear immediately.
    with freeze_imports():
        from diamond.runtime.assembly.data import open_present_sites
        from diamond.runtime.assembly.estimates.calibration import find_machine
        from diamond.runtime.assembly.estimates.explanation import answer_session
        from diamond.runtime.assembly.estimates.run import NO_DEVICE
        from diamond.runtime.assembly.estimates.stages import (
            find_runnable_stages,
            has_stage_hosts,
            report_stages,
        )
        from diamond.runtime.assembly.run_storage import open_root
        from diamond.runtime.assembly.session import open_session
        from diamond.runtime.base.system.notes import (
            as_warning,
            pass_warnings_and_waits,
        )
        from diamond.runtime.core.data.options import ReadOptions
        from diamond.runtime.extensions.external_models.pretrained.start import (
            warn_of_missing_weights,
        )
        from diamond.runtime.failures import InvalidSchemeError, wrap_value_errors

    certify = certify or num_devices is not None
    device = scheme.accelerator if certify and num_devices is None else None
    warn = pass_warnings_and_waits(print_note)
    root = open_root(data_root or Path(file).parent, scheme, print_note)
    with wrap_value_errors():
        # In federated training, this machine may have the files of only some sites.
        local_data = open_present_sites(scheme, root, warn, [*policies.values()])
    is_json = output_format == "json"
    hosted = find_runnable_stages(scheme, "served_stages")
    hosted = None if engine == "mesh" else hosted or find_runnable_stages(scheme)
    stages_lead = hosted and has_stage_hosts(hosted, engine)
    # A certificate, a policy's check and most keys of JSON come from the mesh engine.
    needs_mesh = not stages_lead or certify or policy or (is_json and not engine)
    session = stages = answer = None
    report: dict[str, Any] = {}
    sections: list[str] = []
    with source_map.locate_errors():
        lacks_weights = warn_of_missing_weights(scheme, root, print_note)
        inputs: Any = {
            "user_data": local_data,
            "reading": ReadOptions(lacks_weights=lacks_weights),
        }
        open_mesh = partial(
            open_session,
            scheme,
            root,
            engine="mesh" if certify and not device else None,
            num_devices=num_devices,
            # JAX would check a GPU's libraries, which compiling does not need.
            force_virtual=num_devices is not None or device is not None,
            note=warn,
            policies=[*policies.values()],
            **inputs,
        )
        try:
            # A mesh comes first, since JAX's devices cannot be changed later.
            session = open_mesh() if needs_mesh else None
        except LegalityError as error:
            # Stages are compiled only for a named accelerator.
            if (certify and not device) or not hosted:
                raise
            print_note(f"the mesh engine is not explained: {error.findings[0].message}")
        machine = find_machine(session.scheme if session else scheme, print_note, root)
        inputs |= {"compiles": bool(device)} | ({} if needs_mesh else {"note": warn})
        try:
            stages = report_stages(hosted, root, machine, **inputs) if hosted else None
        except InvalidSchemeError as error:
            if engine or (needs_mesh and not session):
                raise
            try:
                session = session or open_mesh()
            except LegalityError:
                raise error from None
            print_note(f"only the mesh engine is explained: {error}")
        if stages:
            answer = stages.answer() if stages_lead or not session else None
            sections = [stages.describe(not answer), "" if session else stages.summary]
            report["hosted_stages"] = stages.serialize()
            if excess := stages.describe_excess():
                print_note(as_warning(excess))
        if session:
            _check_traffic(session, policies)
            plan, fits, text, data = _report_mesh(
                session,
                machine,
                certify,
                device,
                "mesh" if stages and stages_lead else engine,
                is_json=is_json,
            )
            report = data | report
            if stages and stages_lead:
                sections += "on the mesh engine, all stages run one program", text, fits
            else:
                sections.insert(0, text)
            if machine and not answer:
                answer = answer_session(session, plan, machine, fits, engine)
    if is_json:
        print_json(report | ({"whole_run": answer.serialize()} if answer else {}))
        return
    hint = "" if session and session.regime.is_on_host else NO_DEVICE
    sections.insert(0, answer.describe() if answer else hint)
    click.echo("\n\n".join(filter(None, sections)))


def _report_mesh(
    session: "Session",
    machine: "Machine | None",
    certify: bool,
    device: Any,
    engine: str | None,
    *,
    is_json: bool,
) -> tuple["Plan", str, str, dict[str, Any]]:
    """Returns the mesh engine's plan, its verdict, and its report as text and for JSON.

    `device` is the accelerator for which `certify` compiles, if there is one. The
    memory is that on `engine`, or if that is None, on the one that suits the scheme.
    """
    from diamond.compiler.program.peak_memory import describe_peaks
    from diamond.runtime.assembly.estimates import explanation
    from diamond.runtime.base import targets
    from diamond.runtime.core.tasks.user_code.user_codec import describe_own_codecs
    from diamond.runtime.devices import count_usable_bytes
    from diamond.runtime.federation.replicas.link_bytes import describe_link

    scheme, compiled = session.scheme, {}
    if certify:
        held_out = explanation.find_held_out(session)
        compiled = targets.count_compiled_peaks(session.program, held_out)
    certificate = session.certify() if certify else None
    plan, peaks = explanation.estimate_session(session, machine)
    engine = explanation.find_engine(scheme, plan, machine, engine)
    peaks = explanation.adapt_peaks(session, peaks, engine)
    fits = explanation.judge_estimates(session, machine, plan, peaks) if machine else ""
    sections = [explanation.explain_session(session, machine, (plan, peaks))]
    sections.append(describe_link(scheme, session.plan))
    sections.append(describe_own_codecs(scheme))
    # The JSON lists all senders and receivers, of which gossip can have millions.
    report = _build_json_report(session, plan, certificate, machine) if is_json else {}
    report["peak_memory"] = {"estimated": _serialize_peaks(peaks)}
    if certificate:
        sections += str(certificate), describe_peaks(compiled, "compiled, not run")
        report["peak_memory"]["compiled"] = _serialize_peaks(compiled)
    if device and machine:
        # Only the mesh's programs are compiled. What actors add to them is estimated.
        size = max(explanation.adapt_peaks(session, compiled, engine).values())
        method = "compiled, not run" if size in compiled.values() else "partly compiled"
        fits = targets.describe_fits(scheme, machine, size, method)
        has_room = size <= count_usable_bytes(device)
        report["device"] = {"name": str(device), "bytes": size, "fits": has_room}
    if session.student:
        sections.append(explanation.explain_session(session.student))
    return plan, fits, "\n\n".join(filter(None, sections)), report


def _check_traffic(session: "Session", policies: dict[Path, Policy]) -> None:
    """Raises the error that `run` would, if the planned traffic violates a policy."""
    from diamond.runtime.core.data.python.user_datasets import count_held_out
    from diamond.runtime.extensions.policy.daily_limit import enforce_policies

    evaluates = count_held_out(session.data) > 0
    enforce_policies(session.scheme, session.plan, policies, evaluates=evaluates)


def _explain_site(
    file: str,
    overrides: tuple[str, ...],
    site: int,
    num_hosts: int | None,
    policy_file: str | None,
    descriptions: Descriptions | None,
) -> None:
    policy = load_policy(policy_file)
    scheme, source_map = load_scheme(file, overrides, policy=policy)
    with freeze_imports():
        from diamond.runtime.federation.site.dry_run import dry_run_site
    policies = key_by_ledger(policy, policy_file)
    with source_map.locate_errors():
        click.echo(
            dry_run_site(scheme, site, policies, print_note, descriptions, num_hosts)
        )


@pause_collector()
def _build_json_report(
    session: "Session",
    plan: "Plan",
    certificate: "Certificate | None",
    machine: "Machine | None",
) -> dict[str, Any]:
    from diamond.compiler.plan.text import plan_to_data
    from diamond.compiler.program.explanation.explain_runs import serialize_runs
    from diamond.compiler.program.explanation.interruptions import (
        serialize_interruptions,
    )
    from diamond.runtime.assembly.estimates.explanation import list_disclosures
    from diamond.runtime.core.data.sites.dataset import SiteDataset
    from diamond.runtime.deprecated import add_old_plan_keys
    from diamond.runtime.extensions.privacy.promise import make_promise
    from diamond.runtime.federation.replicas.link_bytes import estimate_link_bytes

    listed = replace(session.plan, flops=plan.flops)
    report: dict[str, Any] = {
        "plan": add_old_plan_keys(plan_to_data(listed)),
        "wire_bytes_per_step": session.plan.wire_bytes(),
    }
    if link := estimate_link_bytes(session.scheme, session.plan):
        report["served_bytes"] = {
            "per_step": link.step._asdict(),
            "per_exchange": [
                {"name": n, **x._asdict()} for n, x in link.exchanges.items()
            ],
        }
    if machine is not None:
        report |= serialize_runs(session.scheme, plan, machine)
    if session.scheme.interruptions is not None:
        report["interruptions"] = serialize_interruptions(session.scheme)
    if isinstance(session.data, SiteDataset):
        report["sites"] = [
            None if index in session.data.absent_sites else site.to_json()
            for index, site in enumerate(session.data.counts)
        ]
        if names := session.inputs.get("classes"):  # `sites` has their indices.
            report["class_names"] = list(names)
    if promise := make_promise(session.scheme):
        report["privacy"] = promise
    if disclosures := list_disclosures(session):
        report["leaves_a_site"] = disclosures
    if certificate:
        report["certificate"] = [row._asdict() for row in certificate.rows]
        report["certificate_left_out"] = list(certificate.left_out)
        if certificate.replaced:
            report["certificate_replaced"] = [r._asdict() for r in certificate.replaced]
            report["certificate_substitutes"] = [
                row._asdict() for row in certificate.substitutes
            ]
    return report


def _serialize_peaks(peaks: dict[str, int]) -> dict[str, Any]:
    return {"bytes": peaks, "largest": max(peaks, key=peaks.__getitem__)}


def _explain_code(code: str, output_format: str) -> None:
    """Prints the section of `dsl/diagnostics/codes.md` that documents `code`."""
    from diamond.dsl.diagnostics.codes import read_sections

    section = read_sections().get(code)
    if section is None:
        raise click.BadParameter(f"there is no diagnostic `{code}`")
    if output_format == "json":
        print_json({"code": code, "explanation": section})
    else:
        click.echo(section)
