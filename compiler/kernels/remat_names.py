"""The `checkpoint_name` tags by which a policy of `remat` selects values to save."""

BLOCK_INPUT = "block"
COLLECTIVE_OUTPUT = "summed"
ATTENTION_OUTPUT = "attended"
EXPERT_PRODUCT = "expert product"
EIGHT_BIT_PRODUCT = "eight-bit product"
# These are the costly values that no single operation of a trace computes.
COSTLY_NAMES = COLLECTIVE_OUTPUT, ATTENTION_OUTPUT, EXPERT_PRODUCT, EIGHT_BIT_PRODUCT
