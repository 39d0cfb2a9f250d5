"""An asynchronous client for programs that choose the workers of a running cluster themselves."""

import json
import operator
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ssl import SSLContext
from typing import Any
from urllib.parse import urlsplit

import aiohttp  # type: ignore[import-not-found]

from .policy import Candidate, read_candidate

Prompt = str | Sequence[int]
EXPLAIN = "/admin/v1/route/explain"
COMPLETIONS = "/v1/completions"
CONNECT_S = 10
# A stream's last event lists all tokens in one line, and aiohttp refuses a line that does not fit its buffer.
BUFFER_BYTES = 16 << 20
REMEDIES = {
    (COMPLETIONS, 401): "give Cluster a valid api_key",
    (EXPLAIN, 403): "give Cluster a valid admin_key",
    (EXPLAIN, 404): "if the node was started with --admin, give Cluster that address as admin_url",
}


class ClusterError(Exception):
    """A node has refused a request, could not be reached, or has broken off an answer."""

    def __init__(self, message: str, status: int | None = None, retry_after_s: float | None = None) -> None:
        super().__init__(message)
        self.status = status  # the HTTP status of a refusal
        self.retry_after_s = retry_after_s


@dataclass(frozen=True)
class Summary:
    """A whole answer."""

    node: str  # the node that finished it
    token_ids: list[int]
    prompt_tokens: int
    cached_tokens: int
    nvext: dict[str, Any]  # all that the node reports, with `route`, `timing` and hints that it did not follow


@dataclass(frozen=True)
class Chunk:
    """A piece of an answer. Its text may be empty, and only the last one has a summary."""

    text: str = ""
    index: int = 0  # which of the `n` answers
    logprobs: dict[str, Any] | None = None
    finish_reason: str | None = None
    summary: Summary | None = None


class Cluster:
    """A cluster, reached through the node at `url`. Use it with `async with`, or call `close`.

    `api_key` is for answers. `admin_key` is for `best_worker` and `potential_loads`, unless the node is on this
    machine; `admin_url` is for a node that was started with `--admin`. A call fails after `timeout_s` without a byte.

    A prompt is a text or token ids. The further keywords of each method are fields of `/v1/completions`, such as
    `model`, `max_tokens` and `nvext`.
    """

    def __init__(
        self,
        url: str,
        *,
        api_key: str | None = None,
        admin_key: str | None = None,
        admin_url: str | None = None,
        timeout_s: float | None = 600.0,
        ssl: SSLContext | None = None,
    ) -> None:
        self._urls = {COMPLETIONS: _base("url", url), EXPLAIN: _base("admin_url", admin_url or url)}
        api = {"x-api-key": _key("api_key", api_key)} if api_key else {}
        admin = {"authorization": f"Bearer {_key('admin_key', admin_key)}"} if admin_key else {}
        self._headers = {COMPLETIONS: api, EXPLAIN: api | admin}
        self._timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_S, sock_read=timeout_s)
        self._ssl = ssl
        self._session: aiohttp.ClientSession | None = None

    def __repr__(self) -> str:
        return f"Cluster({self._urls[COMPLETIONS]!r})"

    async def __aenter__(self) -> "Cluster":  # noqa: PYI034 - Python 3.10 has no Self
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections, which cancels the answers that are still running."""
        session, self._session = self._session, None
        if session:
            await session.close()

    async def potential_loads(self, prompt: Prompt, **fields: Any) -> list[Candidate]:
        """Every engine that can serve the prompt, with its load and what the prompt would add. Nothing is reserved."""
        candidates = (await self._explain(prompt, fields))["candidates"]
        return [read_candidate(it) for it in candidates if it["excluded"] is None]

    async def best_worker(self, prompt: Prompt, **fields: Any) -> Candidate:
        """The engine that the node's policy would choose. Nothing is reserved."""
        explanation = await self._explain(prompt, fields)
        return read_candidate(explanation["candidates"][explanation["winner"]])

    @asynccontextmanager
    async def generate(
        self, prompt: Prompt, *, worker: Candidate | str | None = None, **fields: Any
    ) -> AsyncIterator[AsyncIterator[Chunk]]:
        """Streams an answer from a worker or a node id, or else from where the node's policy places it.

        Leaving the `async with` block cancels the rest of the answer.
        """
        if not isinstance(fields.get("nvext") or {}, Mapping):
            raise TypeError("nvext must be a dict")
        nvext = dict(fields.get("nvext") or {})
        nvext["extra_fields"] = [*(nvext.get("extra_fields") or []), "route", "timing", "completion_token_ids"]
        if worker is not None:
            nvext["target"] = worker.node if isinstance(worker, Candidate) else worker
        fields |= {"nvext": nvext, "stream": True, "stream_options": {"include_usage": True}}
        async with await self._post(COMPLETIONS, prompt, fields) as response:
            yield self._chunks(response)

    async def _chunks(self, response: aiohttp.ClientResponse) -> AsyncIterator[Chunk]:
        try:
            async for line in response.content:
                if line.startswith(b"data: {"):
                    yield _chunk(json.loads(line.removeprefix(b"data: ")))
                elif line.startswith(b"data: [DONE]"):
                    # Read to the end, so that the connection can be used again.
                    await response.content.read()
                    return
            cause = "the stream has no end mark"
        except aiohttp.ClientError as error:
            cause = str(error)
        raise ClusterError(f"the answer from {self._urls[COMPLETIONS]} broke off: {cause}; ask again, or ask another node")

    async def _explain(self, prompt: Prompt, fields: Mapping[str, Any]) -> dict[str, Any]:
        async with await self._post(EXPLAIN, prompt, fields) as response:
            explanation = await _json(response)
        if "candidates" not in explanation:
            raise ClusterError(f"{self._urls[EXPLAIN]} sent no explanation; check that a node runs at this address")
        if explanation["winner"] is None:
            reasons = [f"{it['node']:.8}: {it['excluded']}" for it in explanation["candidates"]]
            raise ClusterError("; ".join([explanation["why"], *reasons]))
        return explanation

    async def _post(self, path: str, prompt: Prompt, fields: Mapping[str, Any]) -> aiohttp.ClientResponse:
        # Without `limit=0`, the 101st stream would wait for a connection.
        self._session = self._session or aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=self._ssl or True),
            timeout=self._timeout,
            read_bufsize=BUFFER_BYTES,
        )
        url = self._urls[path]
        body = {**fields, "prompt": _prompt(prompt)}
        try:
            # A redirect would take the API key to another server.
            response = await self._session.post(url + path, json=body, headers=self._headers[path], allow_redirects=False)
        except aiohttp.ClientError as error:
            # The error is not chained, because some of aiohttp's hold the request's headers.
            raise ClusterError(f"no answer from {url}: {error}; check that a node runs at this address") from None
        if response.status == 200:
            return response
        async with response:
            cause = _message(await _json(response)) or response.reason
        remedy, wait = REMEDIES.get((path, response.status)), response.headers.get("retry-after", "")
        message = f"{url}{path} answered {response.status}: {cause}" + (f"; {remedy}" if remedy else "")
        raise ClusterError(message, response.status, float(wait) if wait.isdecimal() else None)


def _base(name: str, url: str) -> str:
    parts = urlsplit(url)
    # The message leaves the URL out, because it may hold a password.
    if parts.scheme not in ("http", "https") or not parts.hostname or "@" in parts.netloc or parts.query:
        raise ValueError(f"{name} must look like http://127.0.0.1:8000, without a password or a query")
    return url.rstrip("/").removesuffix("/v1")


def _prompt(prompt: Prompt) -> str | list[int]:
    if isinstance(prompt, str):
        return prompt
    with suppress(TypeError):
        if not isinstance(prompt, bytes | bytearray):
            return list(map(operator.index, prompt))
    raise TypeError("prompt must be a str or a list of token ids")


def _key(name: str, key: str) -> str:
    key = key.strip()
    if not (key.isascii() and key.isprintable()):
        raise ValueError(f"{name} must be one line of ASCII; pass only the key")
    return key


async def _json(response: aiohttp.ClientResponse) -> dict[str, Any]:
    """The body's object, or an empty one: a proxy's error may be HTML."""
    try:
        body = json.loads(await response.read())
    except (aiohttp.ClientError, ValueError):
        return {}
    return body if isinstance(body, dict) else {}


def _message(body: dict[str, Any]) -> Any:
    error = body.get("error")
    return error.get("message") if isinstance(error, dict) else error


def _chunk(event: dict[str, Any]) -> Chunk:
    if "error" in event:
        raise ClusterError(f"the answer failed: {_message(event)}")
    for choice in event["choices"]:
        return Chunk(choice["text"], choice["index"], choice["logprobs"], choice["finish_reason"])
    usage, nvext = event["usage"], event["nvext"]
    tokens = usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]
    return Chunk(summary=Summary(nvext["route"]["serving_node"], nvext["completion_token_ids"], *tokens, nvext))
