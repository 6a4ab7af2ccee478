"""A graph whose blocks differ, and read more than the output of the block before."""

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
)

WIDTH, EXTRA, KEYS = 7, 3, 6


def make_unlike_model(widths=(5, 9, 5, 11, 5), source=1, readers=(3,)):
    """Returns a classifier of digits with a block of each inner width.

    Each block gets a mask, and its own `EXTRA` values of a second embedding. The block
    `source` also computes `KEYS` values and a boolean for each, which the `readers`
    use. Nothing reads the numbered layer of `tower`.
    """
    blocks = tuple(f"body.layers.{index}" for index in range(len(widths)))
    shapes = {"tower.layers.0.weight": (3, 3)}

    def make_graph(is_training):
        nodes, block = [], ""

        def add(op, **args):
            nodes.append(Node(op, args, 0, block=block))
            return Ref("node", len(nodes) - 1)

        def linear(layer, x, *shape):
            shapes[f"{layer}.weight"] = shape
            return add("linear.default", x=x, weight=Ref("tensor", f"{layer}.weight"))

        def plus(x, other):
            return add("add.Tensor", x=x, other=other, alpha=1)

        size = add("sym_size.int", x=Ref("input", 0), dim=0)
        pixels = add("view.default", x=Ref("input", 0), size=[size, 64])
        mask = add("mean.dim", x=pixels, dim=[1], keepdim=True, dtype=None)
        x = linear("body.embed", pixels, WIDTH, 64)
        extras = linear("body.extras", pixels, len(widths) * EXTRA, 64)
        extras = add("view.default", x=extras, size=[size, len(widths), EXTRA])
        for index, width in enumerate(widths):
            extra = add("select.int", x=extras, dim=1, index=index)
            if index == 2:  # This code between two blocks also reads the earlier one.
                x = add("neg.default", x=x)
            block = blocks[index]
            y = linear(f"{block}.up", x, width, WIDTH)
            y = plus(y, linear(f"{block}.side", extra, width, EXTRA))
            if index == source:
                keys = linear(f"{block}.key", x, KEYS, WIDTH)
                keys = add("view.default", x=keys, size=[size, 2, KEYS // 2])
                chosen = add("gt.Scalar", x=keys, other=0)
            if index in readers:
                read = add("mul.Tensor", x=keys, other=chosen)
                read = add("view.default", x=read, size=[size, KEYS])
                y = plus(y, linear(f"{block}.query", read, width, KEYS))
            y = add("mul.Tensor", x=add("tanh.default", x=y), other=mask)
            if index == 2:
                y = add("native_dropout.default", x=y, p=0.25, train=is_training)
                y = add("getitem", x=y, other=0)
            x = plus(x, linear(f"{block}.down", y, WIDTH, width))
            block = ""
        outputs = [linear("fc", x, 10, WIDTH)]
        return Graph([Input("float", (None, 8, 8, 1))], [], nodes, outputs, {})

    graphs = {"train": make_graph(True), "eval": make_graph(False)}
    tensors = {k: TensorSpec(x, "parameter", "matrix") for k, x in shapes.items()}
    return GraphModel("Unlike", tensors, graphs, blocks)
