r"""Compiles a step for 8 H100s, and estimates the share of their peak that it reaches.

Nothing is run. It needs the GPU compiler (`make compilers`), and a minute for a case:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.roofline [CASE...]

The estimate follows XLA's schedule. Each kernel takes the time of its arithmetic or of
its memory traffic, whichever is longer, and collectives run beside the kernels, one at
a time. The rates below are assumptions, and probably optimistic. A conditional counts
as its first branch, so a batch of packed documents takes one pass of the kernel. That
pass is priced as if each row were a single document, which is the most work.
"""

import argparse
import json
import math
import re
from collections import Counter
from dataclasses import replace

import diamond
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.certificate.hlo_module import (
    Instruction,
    parse_arrays,
    parse_instruction,
)
from diamond.compiler.program.estimation.model_flops import count_model_flops
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from diamond.runtime.base.targets import compile_for_target
from diamond.runtime.core.tasks.task import make_task

NUM_DEVICES = 8
# The shares of a device's peaks that its kernels are assumed to reach. For attention,
# that is 500 TFLOP/s on an H100.
PRODUCT_SHARE, ATTENTION_SHARE, MEMORY_SHARE = 0.7, 500 / 989, 0.85
# What an H100 sends to the others in a second.
LINK_BYTES = 370e9
MIN_KERNEL_SECONDS = 3e-6
# What a device sends in a collective, as a multiple of its operands.
SENT = {
    "all-gather": NUM_DEVICES - 1,
    "reduce-scatter": 1 - 1 / NUM_DEVICES,
    "all-reduce": 2 - 2 / NUM_DEVICES,
}
VIEWS = {"parameter", "constant", "tuple", "get-tuple-element", "bitcast"}
PARTIAL_READS = {"slice", "dynamic-slice", "gather"}
# The operand that holds the new values, for operations that change an array in place.
UPDATES = {"dynamic-update-slice": 1, "scatter": 2}
EIGHT_BIT_TYPES = {"s8": "int8", "f8e4m3fn": "fp8"}

LLAMA = """layers = 32; width = 4096; heads = 32; kv_heads = 8; expansion = 3.5
    context = 8192; vocabulary = 128256"""
SMALL = "layers = 12; width = 768; heads = 12; context = 1024; vocabulary = 50304"
# The shape of Qwen3-30B-A3B.
QWEN_MOE = """layers = 48; width = 2048; heads = 32; kv_heads = 4; head_dim = 128
    qk_norm = true; experts = 128; top_k = 8; expansion = 0.375; balance = 0
    context = 4096; vocabulary = 151936"""
# The model, the examples of a step, and further settings of `train`.
CASES = {
    "block": (LLAMA, 8, "remat = block"),
    "products": (LLAMA, 8, "remat = products"),
    "block-fp8": (LLAMA, 8, "remat = block; products = fp8"),
    "products-fp8": (LLAMA, 8, "remat = products; products = fp8"),
    "lora": (f"{LLAMA}; window = 4096", 8, "remat = products; adapt = lora(rank = 16)"),
    "small": (SMALL, 256, "remat = none"),
    "mixture": (QWEN_MOE, 16, "remat = products; adapt = lora(rank = 16)"),
    "mixture-one-row": (QWEN_MOE, 8, "remat = products; adapt = lora(rank = 16)"),
}
SCHEME = """
model transformer {{ {} }}
data text {{ batch = {} }}
train {{ optimizer = adamw(lr = 3e-4); precision = bf16; clip = 1.0; {} }}
mesh {{ chip = 8 }}
parallelism {{ zero(stage = 3) over chip }}
hardware {{ device = h100 }}
"""

Computation = dict[str, Instruction]


def count_bytes(instruction: Instruction) -> int:
    """Returns the size of an instruction's results."""
    return sum(
        count * (1 if dtype == "pred" else int(re.search(r"\d+", dtype)[0]) // 8)
        for dtype, count in parse_arrays(instruction.type)
    )


def read_shape(instruction: Instruction) -> list[int]:
    """Returns the shape of an instruction's first result."""
    return json.loads(re.search(r"\[[\d,]*\]", instruction.type)[0])


def list_operands(instruction: Instruction, scope: Computation) -> list[Instruction]:
    """Returns the instructions whose results another one reads."""
    return [scope[name] for name in instruction.operands if name in scope]


def count_trips(instruction: Instruction) -> int:
    """Returns how often a loop, a call or a conditional runs its body."""
    if instruction.opcode != "while":
        return 1
    return int(re.search(r'trip_count":\{"n":"(\d+)', instruction.line)[1])


class Schedule:
    """The computations of a compiled program, each in the order in which it runs.

    Args:
        text: The program's optimized HLO.
        device: The key in `ACCELERATORS` of the GPU whose rates price the kernels.
    """

    def __init__(self, text: str, device: str = "h100") -> None:
        self._accelerator = ACCELERATORS[device]
        self.peak_flops = 1e12 * ACCELERATORS[device].tflops[0]
        self._bandwidth = MEMORY_SHARE * ACCELERATORS[device].bandwidth
        self._computations: dict[str, Computation] = {}
        for header, body in re.findall(r"^(\S.*)\{\n((?: .*\n)+)\}", text, re.M):
            name = "entry" if header.startswith("ENTRY") else header.split()[0][1:]
            instructions = filter(None, map(parse_instruction, body.splitlines()))
            self._computations[name] = {
                each.name: self._make_synchronous(each) for each in instructions
            }

    def estimate_seconds(self, scope: Computation | None = None) -> float:
        """Returns the time of a computation, by default of the whole program."""
        scope = scope or self._computations["entry"]
        clock, link_clock, arrivals = 0.0, 0.0, {}
        for each in scope.values():
            collective, _, stage = each.opcode.rpartition("-")
            if stage == "start":
                share = SENT.get(collective) or SENT[self._unwrap(each)]
                num_bytes = share * sum(map(count_bytes, list_operands(each, scope)))
                link_clock = max(link_clock, clock) + num_bytes / LINK_BYTES
                arrivals[each.name] = link_clock
            elif stage == "done":
                clock = max(clock, arrivals[each.operands[0]])
            elif each.opcode in ("while", "conditional", "call"):
                clock += count_trips(each) * self.estimate_seconds(
                    self._find_body(each)
                )
            elif each.opcode not in VIEWS:
                clock += max(MIN_KERNEL_SECONDS, self._time_kernel(each, scope))
        return clock

    def count_expert_flops(
        self, scope: Computation | None = None, is_inside: bool = False
    ) -> int:
        """Returns the FLOPs of all products in tiles, with any that are repeated."""
        scope, total = scope or self._computations["entry"], 0
        for each in scope.values():
            is_tiled = is_inside or "rows:" in each.line
            if each.opcode in ("while", "conditional", "call", "fusion"):
                flops = self.count_expert_flops(self._find_body(each), is_tiled)
                total += flops and count_trips(each) * flops
            elif is_tiled:
                total += self._count_flops(each, scope).total()
        return total

    def count_flops(self, scope: Computation | None = None) -> Counter[str]:
        """Returns the FLOPs of all products, by the format that reaches the kernel."""
        scope, total = scope or self._computations["entry"], Counter()
        for each in scope.values():
            if each.opcode in ("while", "conditional", "call"):
                for products, count in self.count_flops(self._find_body(each)).items():
                    total[products] += count_trips(each) * count
            else:
                total += self._count_flops(each, scope)
        return total

    def _make_synchronous(self, instruction: Instruction) -> Instruction:
        """Turns an asynchronous fusion into a plain one, and its end into a view."""
        # Such a kernel runs on another stream, but takes the same memory's bandwidth.
        if instruction.opcode == "fusion-start":
            *_, root = self._find_body(instruction).values()
            return instruction._replace(opcode="fusion", type=root.type)
        if instruction.opcode == "fusion-done":
            return instruction._replace(opcode="bitcast")
        return instruction

    def _find_body(self, instruction: Instruction) -> Computation:
        keys = r"body|calls|to_apply|branch_computations|false_computation"
        name = re.search(rf"\b(?:{keys})=\{{?%([\w.-]+)", instruction.line)[1]
        return self._computations[name]

    def _unwrap(self, start: Instruction) -> str:
        """Returns the collective that an `async-start` begins."""
        return list(self._find_body(start).values())[-1].opcode

    def _time_kernel(self, kernel: Instruction, scope: Computation) -> float:
        operands = list_operands(kernel, scope)
        if "__cudnn$fmha" in kernel.line:
            num_rows, num_tokens, num_heads, head_dim = read_shape(operands[0])
            window = int(re.search(r'window_length": ?(\d+)', kernel.line)[1])
            reach = window or num_tokens
            num_pairs = num_rows * num_heads * reach * (num_tokens - reach / 2)
            num_products = 5 if "SoftmaxBackward" in kernel.line else 2
            flops = 2 * num_products * num_pairs * head_dim
            return flops / ATTENTION_SHARE / self.peak_flops
        if kernel.opcode == "fusion":
            body = self._find_body(kernel)
            num_bytes = count_fused_bytes(kernel, body)
        else:
            num_bytes = sum(map(count_bytes, [kernel, *operands]))
        flops = sum(
            count / self._accelerator.find_peak_factor(products)
            for products, count in self._count_flops(kernel, scope).items()
        )
        return max(flops / PRODUCT_SHARE / self.peak_flops, num_bytes / self._bandwidth)

    def _count_flops(self, kernel: Instruction, scope: Computation) -> Counter[str]:
        """Returns a kernel's FLOPs, by the value of `products` that they have."""
        if kernel.opcode == "fusion":
            body = self._find_body(kernel)
            return sum((self._count_flops(x, body) for x in body.values()), Counter())
        dims = re.search(r"lhs_contracting_dim[^\[{]*.([\d\",]*)", kernel.line)
        if dims is None:
            return Counter()
        left = scope[kernel.operands[0]]
        shape = read_shape(left)
        depth = math.prod(shape[int(dim)] for dim in re.findall(r"\d+", dims[1]))
        products = EIGHT_BIT_TYPES.get(left.type.partition("[")[0], "none")
        return Counter({products: 2 * depth * math.prod(read_shape(kernel))})


def count_fused_bytes(fusion: Instruction, body: Computation) -> int:
    """Returns the bytes that a fusion moves. A slice or an update moves only a part."""

    def count_read(array: Instruction) -> int:
        total = 0
        for reader in (x for x in body.values() if array.name in x.operands):
            is_source = reader.operands[0] == array.name
            if reader.opcode == "bitcast":
                total += count_read(reader)
            elif is_source and reader.opcode in PARTIAL_READS:
                total += count_bytes(reader)
            elif not (is_source and reader.opcode in UPDATES):
                return count_bytes(array)
        return min(total, count_bytes(array))

    untouched = sum(
        count_bytes(each) - count_bytes(body[each.operands[UPDATES[each.opcode]]])
        for each in body.values()
        if each.opcode in UPDATES
    )
    read = sum(count_read(x) for x in body.values() if x.opcode == "parameter")
    return read + max(0, count_bytes(fusion) - untouched)


def count_needed_expert_flops(scheme: diamond.Scheme) -> int:
    """Returns a device's FLOPs for the chosen experts, which LoRA leaves frozen."""
    model, rank = scheme.model, scheme.train.adapt.rank
    hidden_size = round(model.width * model.expansion)
    # A frozen kernel is multiplied in both passes, and a factor also gets a gradient.
    terms = 2 * 3 * model.width * hidden_size
    terms += 3 * rank * (2 * model.width + 3 * hidden_size)
    num_tokens = model.context * scheme.data.batch // NUM_DEVICES
    return 2 * terms * model.layers * model.top_k * num_tokens


def measure_case(name: str) -> dict[str, object]:
    """Returns a case's estimated time and share of the peak, and its compiled GiB."""
    scheme, _ = load_text(SCHEME.format(*CASES[name]))
    # With a separator, the rows hold packed documents.
    data = replace(diamond.open_data(scheme), separator=0)
    task, shapes = make_task(scheme, data), data.example_shapes()
    program = compile_for_target(scheme, task, shapes)
    [due] = list_step_variants(program.plan)
    text = program.executables.compile_step(due).as_text()
    schedule = Schedule(text, scheme.device)
    seconds = schedule.estimate_seconds()
    is_trained = [tensor.needs_gradient for tensor in program.plan.tensors]
    flops = count_model_flops(task.loss, task.abstract_params(), shapes, is_trained)
    figures = {
        "case": name,
        "seconds": round(seconds, 3),
        "share_of_peak": round(flops / NUM_DEVICES / seconds / schedule.peak_flops, 3),
        "gib": round(program.executables.count_compiled_bytes(due) / 2**30, 1),
    }
    if scheme.train.products != "none":
        counts = schedule.count_flops()
        share = counts[scheme.train.products] / counts.total()
        figures["in_eight_bits"] = round(share, 3)
    if scheme.model.experts:
        executed = schedule.count_expert_flops()
        figures["expert_work"] = round(executed / count_needed_expert_flops(scheme), 3)
    return figures


def main() -> None:
    """Prints a line of JSON for each case."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cases", nargs="*", help=f"any of: {', '.join(CASES)}")
    for name in parser.parse_args().cases or CASES:
        print(json.dumps(measure_case(name)), flush=True)


if __name__ == "__main__":
    main()
