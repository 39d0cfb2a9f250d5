"""A relay between a client and the nodes, which keeps what both said."""
import contextlib
import dataclasses
import http.client
import http.server
import itertools
import json
import threading


@dataclasses.dataclass
class Exchange:
    """A request and its response. Header names are in lower case."""

    method: str
    path: str
    headers: dict
    request: str
    status: int
    response: str

    def hints(self):
        """The outcome of each hint that the response lists, whether whole or streamed."""
        texts = [line.removeprefix("data: ") for line in self.response.splitlines() if '"nvext"' in line]
        events = [event.get("response", event) for event in map(json.loads, texts)]
        return {it["hint"]: it["outcome"] for event in events for it in event["nvext"].get("hints", [])}


class Handler(http.server.BaseHTTPRequestHandler):
    """Passes a request on unchanged, and its response once that is complete."""

    protocol_version = "HTTP/1.1"

    def relay(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        with contextlib.closing(http.client.HTTPConnection(next(self.server.nodes))) as node:
            node.request(self.command, self.path, body, headers)
            response = node.getresponse()
            content = response.read()
        exchange = Exchange(self.command, self.path, headers, body.decode(), response.status, content.decode())
        self.server.exchanges.append(exchange)
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_DELETE = relay

    def handle(self):
        # Clients end without closing their connections.
        with contextlib.suppress(ConnectionError):
            super().handle()


@contextlib.contextmanager
def relayed(urls):
    """An address whose requests go to these in turn, and the list of its exchanges."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.nodes = itertools.cycle([url.removeprefix("http://") for url in urls])
        server.exchanges = []
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", server.exchanges
        finally:
            server.shutdown()
