"""Implements PyTorch's tensor operators, known as ATen, in JAX.

Each operator is one function, or *row*, in the table of `table.py`. Start there, for
the conventions that all rows follow. The other modules each hold one kind of operator,
and importing this package enters them all in the table. A row must match PyTorch's
gradients as well as its values.
"""

from diamond.runtime.extensions.external_models.graphs.operators import (
    attention as attention,
)
from diamond.runtime.extensions.external_models.graphs.operators import (
    convolutions as convolutions,
)
from diamond.runtime.extensions.external_models.graphs.operators import (
    delta_rule as delta_rule,
)
from diamond.runtime.extensions.external_models.graphs.operators import draws as draws
from diamond.runtime.extensions.external_models.graphs.operators import (
    elementwise as elementwise,
)
from diamond.runtime.extensions.external_models.graphs.operators import (
    experts as experts,
)
from diamond.runtime.extensions.external_models.graphs.operators import (
    indexing as indexing,
)
from diamond.runtime.extensions.external_models.graphs.operators import norms as norms
from diamond.runtime.extensions.external_models.graphs.operators import pools as pools
from diamond.runtime.extensions.external_models.graphs.operators import (
    products as products,
)
from diamond.runtime.extensions.external_models.graphs.operators import (
    reductions as reductions,
)
from diamond.runtime.extensions.external_models.graphs.operators import shapes as shapes
