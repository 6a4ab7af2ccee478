"""What leaves a site: its description, and the ledger of its bytes."""

from diamond.runtime.policy.disclosure import describe_metrics as describe_metrics
from diamond.runtime.policy.disclosure import describe_statistics as describe_statistics
