"""ATen's operators in JAX. Importing the package fills the table."""

from diamond.runtime.graphs.operators import convolutions as convolutions
from diamond.runtime.graphs.operators import draws as draws
from diamond.runtime.graphs.operators import elementwise as elementwise
from diamond.runtime.graphs.operators import indexing as indexing
from diamond.runtime.graphs.operators import norms as norms
from diamond.runtime.graphs.operators import pools as pools
from diamond.runtime.graphs.operators import products as products
from diamond.runtime.graphs.operators import reductions as reductions
from diamond.runtime.graphs.operators import shapes as shapes
