"""Lists the tables of all operations."""

from diamond.compiler.kernels.attention.table import ATTENTION
from diamond.compiler.kernels.cross_entropy.table import LOSS
from diamond.compiler.kernels.grouped_matmul.table import EXPERTS
from diamond.compiler.kernels.quantized_matmul.table import PRODUCTS

OPERATIONS = (ATTENTION, LOSS, EXPERTS, PRODUCTS)
