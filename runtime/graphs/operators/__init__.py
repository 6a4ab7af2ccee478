"""ATen's operators in JAX. Importing the package fills the table."""

from diamond.runtime.graphs.operators import convolutions as convolutions
from diamond.runtime.graphs.operators import draws as draws
from diamond.runtime.graphs.operators import norms as norms
from diamond.runtime.graphs.operators import pools as pools
from diamond.runtime.graphs.operators import products as products
