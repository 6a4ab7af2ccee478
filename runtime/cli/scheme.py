"""Loads the scheme that a subcommand is given, and the policy of the site."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.cli.output import print_diagnostics
from diamond.runtime.failures import SetupError

if TYPE_CHECKING:
    from diamond.dsl.diagnostics.diagnostic import Diagnostic
    from diamond.dsl.load import SourceMap


def load_scheme(
    file: str,
    overrides: Sequence[str],
    *,
    quiet: bool = False,
    policy: Policy | None = None,
) -> "tuple[Scheme, SourceMap]":
    """Loads a scheme and prints the checker's warnings, unless `quiet`.

    Args:
        file: The scheme's file.
        overrides: Texts such as `train.steps=100`.
        quiet: Whether to print no warnings.
        policy: The policy of this site, which the scheme must keep to.

    Returns:
        The scheme, and the spans of its parts in the file, for later diagnostics.

    Raises:
        SchemeError: If it has errors, or the policy refuses it.
    """
    from diamond.dsl.diagnostics.diagnostic import SchemeError
    from diamond.dsl.load import load_source
    from diamond.dsl.syntax.source_file import read_source

    source = read_source(file)
    scheme, warnings, source_map = load_source(source, overrides)
    if not quiet:
        print_diagnostics(warnings, source)
    violations = find_policy_violations(scheme, source_map, policy)
    if violations:
        raise SchemeError(violations, source)
    return scheme, source_map


def load_policy(file: str | None) -> Policy | None:
    """Loads the policy of a site, or returns None where no file is given.

    Raises:
        SchemeError: If the file has errors.
        SetupError: If it has no policy.
    """
    if file is None:
        return None
    policy = load_scheme(file, ())[0].policy
    if policy is None:
        raise SetupError(
            f"{file} has no `policy` block: write `policy {{ every = 50 }}`"
        )
    return policy


def find_policy_violations(
    scheme: Scheme, source_map: "SourceMap", policy: Policy | None
) -> "tuple[Diagnostic, ...]":
    """Returns why the policy of a site refuses a scheme; empty if it does not."""
    from dataclasses import replace

    from diamond.dsl.legality.policy import check_policy

    findings = check_policy(replace(scheme, policy=policy))
    # The policy stands in another file, so it has no place in that of the scheme.
    return tuple(source_map.locate(replace(each, labels=())) for each in findings)
