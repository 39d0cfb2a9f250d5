"""Lets vLLM share its KV blocks through dynamo-node. vLLM loads `dynamo_node.vllm.Connector`."""
