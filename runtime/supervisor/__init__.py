"""The parent process of `diamondc launch`: starts, monitors and restarts workers."""

from diamond.runtime.supervisor.hosts import ElasticConfig as ElasticConfig
from diamond.runtime.supervisor.supervise import LaunchConfig as LaunchConfig
from diamond.runtime.supervisor.supervise import supervise as supervise
