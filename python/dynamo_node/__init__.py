"""Python's side of dynamo-node.

`Cluster` is a client for routers of your own. `policy` is for placement policies, and `learned` is one. `router` is the
block index and the router as a library. vLLM loads `vllm.Connector`, and SGLang `sglang.Storage`.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .cluster import Cluster as Cluster
    from .cluster import ClusterError as ClusterError
else:

    def __getattr__(name):
        """Imports the client on first use, because engines and policies run without its HTTP library."""
        if name not in ("Cluster", "ClusterError"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import cluster

        return getattr(cluster, name)
