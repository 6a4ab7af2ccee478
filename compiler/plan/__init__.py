"""The plan, Diamond's intermediate representation of a training step.

The passes in `compiler.passes` build a `Plan` from a scheme (the user's declaration),
and `compiler.step` lowers the plan to JAX. Plans are immutable, contain no arrays, and
print to stable text (see `text.py`). The main nodes are:

    MeshAxis         an axis of the device mesh and its role
    TensorSpec       the shape, dtype and sharding of a parameter
    ArrayRole        what the model does with it
    TableSpec        an embedding table that goes by rows
    Agreement        the exchange settings of one axis for a range of steps
    Exchange         an agreement scheduled within the step, with its messages
    StrategyTraffic  the collectives among the devices that share one replica
    Message          a single collective: operation, dtype and element count
"""

from diamond.compiler.plan.axes import MeshAxis as MeshAxis
from diamond.compiler.plan.axes import TableSpec as TableSpec
from diamond.compiler.plan.axes import TensorSpec as TensorSpec
from diamond.compiler.plan.axes import find_strategy_axis as find_strategy_axis
from diamond.compiler.plan.axes import find_zero_codec_axis as find_zero_codec_axis
from diamond.compiler.plan.axes import iter_strategy_axes as iter_strategy_axes
from diamond.compiler.plan.axes import list_zero_axes as list_zero_axes
from diamond.compiler.plan.axes import to_local_tensor as to_local_tensor
from diamond.compiler.plan.exchanges import APPLY_PENDING as APPLY_PENDING
from diamond.compiler.plan.exchanges import CORRECT_DRIFT as CORRECT_DRIFT
from diamond.compiler.plan.exchanges import Agreement as Agreement
from diamond.compiler.plan.exchanges import Exchange as Exchange
from diamond.compiler.plan.exchanges import Route as Route
from diamond.compiler.plan.exchanges import Subject as Subject
from diamond.compiler.plan.messages import ITEM_BYTES as ITEM_BYTES
from diamond.compiler.plan.messages import CollectiveKind as CollectiveKind
from diamond.compiler.plan.messages import Message as Message
from diamond.compiler.plan.messages import Pairs as Pairs
from diamond.compiler.plan.messages import StrategyTraffic as StrategyTraffic
from diamond.compiler.plan.messages import (
    select_busiest_traffic as select_busiest_traffic,
)
from diamond.compiler.plan.plan import IN_HOST_MEMORY as IN_HOST_MEMORY
from diamond.compiler.plan.plan import ON_HOST as ON_HOST
from diamond.compiler.plan.plan import TEMPORARIES as TEMPORARIES
from diamond.compiler.plan.plan import MemoryItem as MemoryItem
from diamond.compiler.plan.plan import Plan as Plan
from diamond.compiler.plan.roles import EXPERT_DIM as EXPERT_DIM
from diamond.compiler.plan.roles import LAYERS as LAYERS
from diamond.compiler.plan.work import Work as Work
