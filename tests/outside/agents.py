"""The coding agents: how each is installed, told of the node and spoken to.

Claude Code, Codex and Cline take their settings from docs/agents.md. What is added here only switches off
their other traffic and their questions.
"""
import base64
import dataclasses
import json
import os
import pathlib
import pty
import select
import shlex
import subprocess
import termios
from collections.abc import Callable

from common import MODEL, NPM, printed, write

# One pixel.
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
# Turns that are more than text: the user pastes an image, or has the agent compact its history.
LOOK, COMPACT = "What is in this picture?", "/compact"
# A terminal interface draws only the cells that change, so one rare character marks the end of a text.
TYPED, ANSWERED = "§", "¶"


class Desk:
    """The home, the working folder and the output of one run of an agent."""

    def __init__(self, program, scratch, url):
        self.program, self.url = program, url
        self.home, self.work, self.output = scratch / "home", scratch / "work", ""
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.home), "TERM": "dumb", "NO_COLOR": "1"}
        self.home.mkdir()
        self.work.mkdir()
        self.picture = self.work / "picture.png"
        self.picture.write_bytes(base64.b64decode(PNG))

    def start(self, *arguments, **streams):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT} | streams
        return subprocess.Popen([self.program, *arguments], cwd=self.work, env=self.env, text=True, **streams)

    def finish(self, child):
        self.output += child.communicate()[0] or ""
        assert child.returncode == 0, f"it ended with {child.returncode}"

    def run(self, *arguments):
        self.finish(self.start(*arguments))


def claude(desk, turns, names_model=True):
    *words, _ = shlex.split(printed("Claude Code", desk.url)[0].replace("\\\n", ""))
    variables = (word.split("=", 1) for word in words)
    desk.env |= {name: value for name, value in variables if names_model or value != MODEL}
    desk.env |= {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1", "DISABLE_TELEMETRY": "1", "IS_SANDBOX": "1"}
    formats = ["--input-format", "stream-json", "--output-format", "stream-json", "--verbose"]
    child = desk.start("-p", *formats, "--dangerously-skip-permissions", stdin=subprocess.PIPE)
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}
    for turn in turns:
        content = [image, {"type": "text", "text": turn}] if turn == LOOK else turn
        message = {"type": "user", "message": {"role": "user", "content": content}}
        print(json.dumps(message), file=child.stdin, flush=True)
        for line in child.stdout:
            event = json.loads(line) if line.startswith("{") else {"result": line}
            desk.output += event.get("result", "")
            if event.get("type") == "result":
                break
    desk.finish(child)


def codex(desk, turns, built_in=False, model=MODEL):
    settings = printed("Codex", desk.url, model)[built_in]
    quiet = "check_for_update_on_startup = false\nanalytics.enabled = false\nfeatures.plugins = false\n"
    unasked = ["--skip-git-repo-check", "--dangerously-bypass-approvals-and-sandbox"]
    for number, turn in enumerate(turns):
        # `codex exec` has no `/compact`, but compacts before a turn when the history is over this limit.
        limit = "model_auto_compact_token_limit = 1000\n" if turn == COMPACT else ""
        write(desk.home / ".codex/config.toml", quiet + limit + settings)
        resume = ["resume", "--last"] if number else []
        desk.run("exec", *unasked, *resume, turn, *(["--image", desk.picture] if turn == LOOK else []))


def cline(desk, turns):
    desk.env |= {"CLINE_TELEMETRY_DISABLED": "1", "CLINE_NO_AUTO_UPDATE": "1", "CLINE_DISABLE_CLINE_PASS_NOTICE": "1"}
    command, settings = printed("Cline", desk.url)
    desk.run(*shlex.split(command)[1:])
    file = desk.home / ".cline/data/settings/providers.json"
    saved = json.loads(file.read_text())
    saved["providers"]["openai-compatible"]["settings"] |= json.loads(settings)
    write(file, saved)
    if len(turns) == 1:
        # Without `--act`, a run of one prompt has no subagents.
        desk.run("--act", *turns)
    else:
        cline_in_terminal(desk, turns)


def cline_in_terminal(desk, turns):
    """Cline continues a session only in its terminal interface."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (50, 160))
    child = desk.start(stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)

    def press(keys, shown):
        os.write(ours, keys.encode())
        drawn = b""
        while shown.encode() not in drawn:
            # Cline drops an Enter that comes while a turn is ending. It draws all the time while it works.
            while not select.select([ours], [], [], 1)[0]:
                os.write(ours, b"\r" if keys == "\r" else b"")
            more = os.read(ours, 65536)
            drawn += more
            desk.output += more.decode(errors="replace")

    with open(ours):
        press("", "What can I do for you?")
        for turn in turns:
            if turn == COMPACT:
                press(turn, "Compact")
                press("\r", "→")
                continue
            if turn == LOOK:
                press(f"\x1b[200~{desk.picture}\x1b[201~", "Image")
            press(turn + TYPED, TYPED)
            press("\r", ANSWERED)
        press("/exit", "Exit")
        press("\r", "\x1b[?1049l")
        desk.finish(child)


def opencode(desk, turns):
    config = json.loads(printed("OpenCode", desk.url)[0]) | {"autoupdate": False, "share": "disabled"}
    write(desk.home / ".config/opencode/opencode.json", config)
    desk.env["OPENCODE_DISABLE_MODELS_FETCH"] = "1"
    desk.run("run", "-m", f"node/{MODEL}", *turns)


def pi(desk, turns):
    models = [{"id": MODEL, "name": MODEL, "contextWindow": 200000, "maxTokens": 8000}]
    provider = {"baseUrl": f"{desk.url}/v1", "api": "openai-completions", "apiKey": "none", "models": models}
    write(desk.home / ".pi/agent/models.json", {"providers": {"node": provider}})
    desk.env["PI_OFFLINE"] = "1"
    desk.run("--provider", "node", "--model", MODEL, "-p", *turns)


def qwen(desk, turns):
    write(desk.home / ".qwen/settings.json", {"privacy": {"usageStatisticsEnabled": False}})
    desk.env |= {"OPENAI_BASE_URL": f"{desk.url}/v1", "OPENAI_API_KEY": "none", "OPENAI_MODEL": MODEL}
    desk.run("--auth-type", "openai", "--yolo", "-p", *turns)


@dataclasses.dataclass
class Program:
    """A package of npm, its command, and the function that takes it through the user's turns."""

    package: str
    command: str
    talk: Callable
    # A file of the package to run after the installation.
    after: str = ""

    def steps(self, folder: pathlib.Path):
        """What installs it into a folder."""
        after = [["node", str(folder / "node_modules" / self.after)]] if self.after else []
        return [[*NPM, "--prefix", str(folder), self.package], *after]


CLAUDE = Program("@anthropic-ai/claude-code@2.1.358", "claude", claude, "@anthropic-ai/claude-code/install.cjs")
CODEX = Program("@openai/codex@0.177.3", "codex", codex)
CLINE = Program("cline@3.0.76", "cline", cline)
OPENCODE = Program("opencode-ai@1.18.33", "opencode", opencode, "opencode-ai/postinstall.mjs")
PI = Program("@mariozechner/pi-coding-agent@0.73.1", "pi", pi)
QWEN = Program("@qwen-code/qwen-code@0.15.10", "qwen", qwen)
