"""The plan: the compiler's intermediate representation, whole.

A plan says what one step of a scheme is: the mesh, the tensors, and the exchanges in
the order in which they happen, with the messages that each one sends, the memory that
a device needs and the equations. It prints to stable text and reads back
(`text.py`). Passes fill it in, one after another.

    plan       = axes tensors traffic agreements exchanges memory equations
    traffic    = what the devices that share one copy send to compute with it
    agreement  = how the copies over one axis agree, from one step to another
    exchange   = an agreement as part of a step, with its route and its messages
    message    = one collective of a device: kind, element type, elements
"""

from diamond.compiler.plan.axes import LAYERS as LAYERS
from diamond.compiler.plan.axes import MeshAxis as MeshAxis
from diamond.compiler.plan.axes import TensorSpec as TensorSpec
from diamond.compiler.plan.axes import local_tensor as local_tensor
from diamond.compiler.plan.exchanges import APPLY_PENDING as APPLY_PENDING
from diamond.compiler.plan.exchanges import CORRECT_DRIFT as CORRECT_DRIFT
from diamond.compiler.plan.exchanges import Agreement as Agreement
from diamond.compiler.plan.exchanges import Exchange as Exchange
from diamond.compiler.plan.exchanges import Route as Route
from diamond.compiler.plan.exchanges import Subject as Subject
from diamond.compiler.plan.exchanges import is_tight as is_tight
from diamond.compiler.plan.messages import ITEM_BYTES as ITEM_BYTES
from diamond.compiler.plan.messages import CollectiveKind as CollectiveKind
from diamond.compiler.plan.messages import Message as Message
from diamond.compiler.plan.messages import Pairs as Pairs
from diamond.compiler.plan.messages import StrategyTraffic as StrategyTraffic
from diamond.compiler.plan.messages import (
    select_busiest_traffic as select_busiest_traffic,
)
from diamond.compiler.plan.plan import ON_HOST as ON_HOST
from diamond.compiler.plan.plan import TEMPORARIES as TEMPORARIES
from diamond.compiler.plan.plan import MemoryItem as MemoryItem
from diamond.compiler.plan.plan import Plan as Plan
