"""The real tools that watch a cluster. usage: monitoring.py DYNAMO_NODE SCREENSHOTS [TEST...]"""

import base64
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
import urllib.parse
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import mocks
from common import absent, run_cases
from mocks import until
from servers import HTTP, ask, free_port, running, send

BINARY, SCREENSHOTS = sys.argv[1], Path(sys.argv[2])
DEPLOY = Path(__file__).parents[2] / "deploy/monitoring"
CHAT = "/v1/chat/completions"
CONFIG = """served_name = "Qwen3-8B"
mock = { block_kib = 16, kv_tokens = 16384, answer_tokens = 0, max_batch = 4 }
[placement]
assume_prefill_tokens_s = 500.0
classes = { interactive = { ttft_ms = 2000 }, batch = {}, impossible = { ttft_ms = 0.001 } }
"""
SCRIPT, ESCAPES = '<script>document.title="taken"</script><img/src=x>', "\x1b]0;taken\x07\x1b[2J\u202e"


def turn(node, session, words, slo="interactive", **nvext):
    system = "You are a careful coding agent. " * 12
    text = " ".join(random.Random(session).choices(["read", "edit", "test", "file", "main", "fix"], k=words))
    nvext |= {"router": {"class": slo}}
    messages = [{"role": "system", "content": system}, {"role": "user", "content": text}]
    return ask(node.port, CHAT, {"messages": messages, "max_tokens": random.randrange(8, 40), "nvext": nvext}, {"x-dynamo-session-id": session})


@contextmanager
def agents(nodes, count=3, classes=("interactive", "interactive", "batch")):
    """Sessions whose turns sometimes go to a random node, so that blocks move."""
    ids, stop = [it["id"] for it in ask(nodes[0].port, "/admin/v1/status")["nodes"]], threading.Event()

    def work(number):
        while not stop.is_set():
            session = f"agent-{random.randrange(16**4):04x}"
            for words in range(60, 500, 40):
                target = {"target": random.choice(ids)} if random.random() < 0.3 else {}
                with suppress(OSError):
                    stop.wait(random.random()) or turn(random.choice(nodes), session, words, classes[number % len(classes)], **target)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def prometheus(folder, stack):
    """Every panel has data and every alert fires. The rules wait 2 s instead of minutes."""
    script = folder / "script.jsonl"
    script.write_text('{"prompt_contains": "crash now", "fault": "crash", "chunks": []}\n')
    config = CONFIG.replace("mock = {", f'mock = {{ script = "{script}",').replace("max_batch = 4", "max_batch = 1")
    nodes = stack.enter_context(mocks.cluster(BINARY, 3, f'{config}[otlp]\nendpoint = "127.0.0.1:{free_port()}"\n', 64))
    rules, port = (DEPLOY / "alerts.yml").read_text(), free_port()
    (folder / "alerts.yml").write_text(re.sub(r"for: \d+m", "for: 2s", rules).replace("[5m]", "[15s]"))
    job = {"job_name": "dynamo-node", "static_configs": [{"targets": [f"127.0.0.1:{it.port}" for it in nodes]}]}
    settings = {"global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "rule_files": ["alerts.yml"], "scrape_configs": [job]}
    (folder / "prometheus.yml").write_text(json.dumps(settings))
    command = ["prometheus", f"--web.listen-address=127.0.0.1:{port}"]
    stack.enter_context(running(command, folder / "log", port, "/api/v1/rules", cwd=folder))()

    def query(text):
        text = text.replace("$__rate_interval", "1m").replace("$model", ".*").replace("$tenant", ".*")
        found = ask(port, f"/api/v1/query?{urllib.parse.urlencode({'query': text})}")["data"]["result"]
        return [it for it in found if it["value"][1] != "NaN"]

    def fire(*names):
        until(f"{names} fire", lambda: set(names) <= {it["metric"]["alertname"] for it in query('ALERTS{alertstate="firing"}')})
        return set(names)

    with agents(nodes):
        for panel in json.loads((DEPLOY / "dashboard.json").read_text())["panels"]:
            for target in panel["targets"]:
                until(panel["title"], partial(query, target["expr"]))
    fired = fire("DynamoWarning")
    assert {it["metric"]["alertname"] for it in query("ALERTS")} <= fired | {"DynamoQueueLasts", "DynamoSloMissed"}
    with agents(nodes, 30, ["impossible", "batch", "batch"]):
        fired |= fire("DynamoSloMissed", "DynamoQueueLasts")
    with suppress(OSError):
        ask(nodes[0].port, CHAT, {"messages": [{"role": "user", "content": "crash now"}]})
    for node in nodes[1:]:
        os.kill(node.pid, signal.SIGKILL)
    with agents(nodes[:1], 12):
        fired |= fire("DynamoEngineDied", "DynamoNodeDown", "DynamoMemberLost", "DynamoRequestsFail")
    assert fired == set(re.findall(r"alert: (\w+)", rules)), fired


class Terminal:
    """A shell in tmux."""

    def __init__(self, folder, stack, columns, rows):
        self.socket = folder / "tmux"
        self.tmux("new-session", "-d", "-x", columns, "-y", rows, "sh")
        stack.callback(self.tmux, "kill-server")

    def tmux(self, *words):
        return subprocess.check_output(["tmux", "-u", "-f", "/dev/null", "-S", self.socket, *map(str, words)], text=True)

    def type(self, *keys):
        self.tmux("send-keys", *keys)

    def shows(self, *words):
        try:
            return until(words, lambda: all(it in self.tmux("capture-pane", "-p") for it in words) and self.tmux("capture-pane", "-p"), 60)
        except AssertionError as error:
            raise AssertionError(self.tmux("capture-pane", "-p")) from error


def collector(folder, stack):
    """otel-tui is the OpenTelemetry Collector with an exporter that draws in a terminal."""
    port, terminal = free_port(), Terminal(folder, stack, 200, 60)
    terminal.type(f"{shutil.which('otel-tui')} --host 127.0.0.1 --http {port} --grpc {port + 1} --disable-internal-metrics", "Enter")
    nodes = stack.enter_context(mocks.cluster(BINARY, 2, f'{CONFIG}[otlp]\nendpoint = "http://127.0.0.1:{port}"\n', 64))
    turn(nodes[0], 'a"session\\', 100)
    terminal.shows("dynamo-node", "chat Qwen3-8B")
    terminal.type("Enter")
    terminal.shows("prepare", "queue", "prefill", "decode", "gen_ai.usage.input_tokens")
    until("it is counted", lambda: b'traces_total{result="sent"} 1\n' in send(nodes[0].port, "/metrics").read())


def top(folder, stack):
    nodes = stack.enter_context(mocks.cluster(BINARY, 3, CONFIG.replace("Qwen3-8B", json.dumps(ESCAPES)[1:-1]), 64))
    terminal = Terminal(folder, stack, 150, 40)
    terminal.type(f"stty -g > {folder}/before; {BINARY} top --node {nodes[1].port}; stty -g | cmp - {folder}/before && echo restored $?", "Enter")
    with agents(nodes):
        screen = terminal.shows("3 of 3 nodes alive", "interactive", "agent-", "peer", "█", "\\u{1b}")
    (SCREENSHOTS / "top.txt").write_text(screen)
    assert "taken" not in terminal.tmux("display-message", "-p", "#{pane_title}")
    terminal.tmux("resize-window", "-x", 40, "-y", 14)
    assert terminal.shows("NODE", "…").startswith("cluster")
    os.kill(nodes[1].pid, signal.SIGKILL)
    terminal.shows("NOT CURRENT")
    terminal.type("q")
    terminal.shows("restored 0")


class Browser:
    """Chromium, by WebDriver."""

    def __init__(self, folder, stack):
        self.port, self.path = free_port(), "/session"
        stack.enter_context(running(["chromedriver", f"--port={self.port}"], folder / "driver.log", self.port, "/status"))()
        flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update"
        flags += f" --disable-sync --hide-scrollbars --user-data-dir={folder}/profile" + " --no-sandbox" * (os.geteuid() == 0)
        # This name for loopback is a stranger's to the node.
        options = {"args": [*flags.split(), "--host-resolver-rules=MAP node.test 127.0.0.1"], "binary": shutil.which("chromium")}
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "SEVERE"}}
        self.path += "/" + self.call("", capabilities={"alwaysMatch": wanted})["sessionId"]
        stack.callback(HTTP.open, urllib.request.Request(f"http://127.0.0.1:{self.port}{self.path}", method="DELETE"))

    def call(self, path, **body):
        return ask(self.port, self.path + path, body or None)["value"]

    def run(self, script, *arguments):
        return self.call("/execute/sync", script=script, args=arguments)

    def shows(self, where, text):
        until(f"{where} has {text}", lambda: text in self.run("return document.querySelector(arguments[0]).innerText", where))

    def type(self, where, text):
        (element,) = self.call("/element", using="css selector", value=where).values()
        self.call(f"/element/{element}/value", text=text + "\ue007")

    def picture(self, name, width):
        def resize(height):
            size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
            self.call("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=size)

        resize(600)
        resize(self.run("return document.documentElement.scrollHeight"))
        assert self.run("return document.documentElement.scrollWidth") <= width, f"{name} is wider than its window"
        (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(self.call("/screenshot")))


def console(count, folder, stack):
    sites = mocks.SITES[: max(1, min(count - 1, 4))]
    nodes = stack.enter_context(mocks.cluster(BINARY, count, CONFIG + mocks.RARE_HEARTBEATS * (count > 8), 64, sites))
    browser = Browser(folder, stack)
    browser.call("/url", url=f"http://127.0.0.1:{nodes[0].port}/console")
    browser.shows("#requests", "No requests yet")
    with agents(nodes, 6):
        browser.shows("#summary", f"{count} of {count} node")
        browser.shows("#moved", "B in" if count > 1 else "none")
        until("the plots have a line", lambda: sum(it["requests_s"] > 0 for it in ask(nodes[0].port, "/admin/v1/snapshot")["history"]) > 3)
        browser.shows("#classes", "%")
        browser.picture(f"console-{count}", 1280)
        browser.run("document.getElementById('theme').click()")
        browser.picture(f"console-{count}-dark", 1280)
        browser.picture(f"console-{count}-phone", 375)
    turn(nodes[-1], SCRIPT, 50)
    browser.shows("#requests", SCRIPT)
    browser.type("#question", "<b>my private question</b>")
    browser.shows("#requests", "console-")
    until("it answers", lambda: browser.run("return document.querySelector('#talk p:last-child').textContent"))
    assert browser.run("return [document.title, document.querySelectorAll('main img, main script, #talk b, #talk .bad').length]") == ["dynamo-node", 0]
    assert "private" not in json.dumps(ask(nodes[0].port, "/admin/v1/snapshot"))
    assert browser.call("/se/log", type="browser") == []
    assert browser.run("return performance.getEntriesByType('resource').every(it => it.name.startsWith(origin))")

    browser.call("/url", url=f"http://node.test:{nodes[0].port}/console")
    browser.shows("#login", "admin key")
    browser.type("#key", (nodes[0].folder / "admin-key").read_text().strip())
    browser.shows("#summary", "alive")
    os.kill(nodes[0].pid, signal.SIGKILL)
    browser.shows("#notes", "Not current")


def attempt(test):
    try:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            return test(Path(folder), stack)
    except (Exception, SystemExit):  # noqa: BLE001 - the other tests still run
        return traceback.format_exc()


TESTS = {"prometheus": (prometheus, "prometheus"), "collector": (collector, "otel-tui"), "top": (top, "tmux")}
TESTS |= {f"console-{count}": (partial(console, count), "chromedriver") for count in (1, 3, 64)}
sys.exit(run_cases([(name, absent(TESTS[name][1]), partial(attempt, TESTS[name][0])) for name in sys.argv[3:] or TESTS]))
