"""Our epsilon beside that of Opacus's PRV accountant, which adds its `eps_error`."""

from opacus.accountants import PRVAccountant

from diamond.runtime.extensions.privacy.accounting import Mechanism, compute_epsilon

# Sigma, rows, expected batch, steps and delta.
ROWS = (
    (1.1, 60_000, 256, 14_062, 1e-5),
    (4.0, 10_000, 100, 10_000, 1e-5),
    (1.0, 10_000, 100, 1000, 1e-5),
    (0.8, 100_000, 100, 100_000, 1e-6),
)


def main() -> None:
    for sigma, num_rows, batch, steps, delta in ROWS:
        peer = PRVAccountant()
        peer.history = [(sigma, batch / num_rows, steps)]
        loose, tight = (peer.get_epsilon(delta, eps_error=x) for x in (0.01, 0.003))
        mechanism = Mechanism(num_rows, batch, 2 * batch, steps)
        ours = compute_epsilon(mechanism, sigma, delta, near=tight)
        print(
            f"sigma {sigma}, {steps:,} steps: {ours:.4f}; Opacus {loose:.4f} "
            f"({ours / loose - 1:+.2%}) at eps_error 0.01, {tight:.4f} "
            f"({ours / tight - 1:+.2%}) at 0.003",
            flush=True,
        )
