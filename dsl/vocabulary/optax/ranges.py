"""The valid ranges of the arguments of optax's functions, by name."""

from diamond.dsl.vocabulary.arguments import ArgumentSpec

ANY = ArgumentSpec("")
NOT_NEGATIVE = ArgumentSpec("", minimum=0.0)
POSITIVE = ArgumentSpec("", exclusive_minimum=0.0)
COUNT = ArgumentSpec("", minimum=1)
SHARE = ArgumentSpec("", minimum=0.0, maximum=1.0)
STEPS = ArgumentSpec("", unit="steps", minimum=0)
LENGTH = ArgumentSpec("", unit="steps", minimum=1)
# With a decay of 1 a running mean would never change.
DECAY = ArgumentSpec("", minimum=0.0, exclusive_maximum=1.0)

_NAMES: tuple[tuple[ArgumentSpec, str], ...] = (
    (DECAY, "b1 b2 b3 beta beta3 adam_b1 adam_b2 decay momentum rho"),
    (NOT_NEGATIVE, "learning_rate adam_learning_rate peak end value"),
    (NOT_NEGATIVE, "init_value peak_value end_value"),
    (NOT_NEGATIVE, "weight_decay weight_decay_rate adam_weight_decay"),
    (NOT_NEGATIVE, "eps eps_root adam_eps_root min_norm"),
    (NOT_NEGATIVE, "alpha decay_rate eta exponent gamma optimism power scale"),
    (NOT_NEGATIVE, "consistent_rms initial_accumulator_value initial_scale"),
    (NOT_NEGATIVE, "min_step_size max_step_size trust_coefficient"),
    (POSITIVE, "clipping_threshold div_factor final_div_factor"),
    (POSITIVE, "estim_lr0 estim_lr_coef init_estim_sq_dist"),
    (SHARE, "eta_minus pct_start pct_final"),
    (ArgumentSpec("", minimum=1.0), "eta_plus"),
    # RAdam's factor for the variance is the root of a negative number below 4.
    (ArgumentSpec("", minimum=4.0), "threshold"),
    (COUNT, "min_dim_size_to_factor ns_steps rank update_proj_gap"),
    (STEPS, "transition_begin warmup warmup_steps"),
    (LENGTH, "decay_steps transition_steps"),
    (ANY, "decay_offset key"),
)
RANGES = {name: spec for spec, names in _NAMES for name in names.split()}
# Arguments whose range differs from that of their name in other functions.
RANGE_OVERRIDES = {
    ("optimistic_adam_v2", "beta"): NOT_NEGATIVE,
    ("optimistic_gradient_descent", "beta"): NOT_NEGATIVE,
}
