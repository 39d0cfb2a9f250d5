"""Python's side of dynamo-node.

`policy` is for placement policies, and `learned` is one. `router` is the block index and the router as a library.
vLLM loads `vllm.Connector`, and SGLang `sglang.Storage`.
"""
