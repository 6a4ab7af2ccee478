"""The supervisor of several processes: starts them, and restarts them after a loss."""

from diamond.runtime.supervisor.hosts import ElasticConfig as ElasticConfig
from diamond.runtime.supervisor.supervise import LaunchConfig as LaunchConfig
from diamond.runtime.supervisor.supervise import supervise as supervise
