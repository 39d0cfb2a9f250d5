"""What the runs of foreign programs share: a node with scripted answers, and a network of its own."""
import contextlib
import functools
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time

MODEL = "builtin"
MANUAL = pathlib.Path(__file__).resolve().parents[2] / "docs/agents.md"


def printed(heading, url="", model=MODEL):
    """The code blocks under a heading of the manual, filled in for a mock node as the manual says."""
    section = re.search(rf"(?ms)^#+ {heading}\n(.*?)^##", MANUAL.read_text())[1]
    section = section.replace("http://127.0.0.1:8000", url).replace("NAME", model).replace("40960", "262144")
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)


def write(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(value if isinstance(value, str) else json.dumps(value))


# A registry that is not there is found out soon.
NPM = ["npm", "install", "--no-audit", "--no-fund", "--fetch-retries=1", "--fetch-timeout=60000"]
PIP = ["install", "--quiet", "--disable-pip-version-check", "--retries=1", "--timeout=60"]


class Broken(str):
    """Why a set-up failed. Unlike something that is absent, it fails its case."""


# Programs of an installation that have failed, and why: they are not tried again.
failed_steps = {}


def installed(steps, folder):
    """Runs the steps of an installation once; None, or which program is absent, or `Broken`."""
    if (folder / "whole").exists():
        return None
    for step in steps:
        if why := failed_steps.get(pathlib.Path(step[0]).name):
            return why
    if why := absent(steps[0][0]):
        return why
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for step in steps:
        name = pathlib.Path(step[0]).name
        try:
            done = subprocess.run(step, cwd=folder, capture_output=True, text=True, timeout=300)
        except (OSError, subprocess.TimeoutExpired) as error:
            return Broken(error)
        if done.returncode != 0:
            failed_steps[name] = Broken(f"{name} failed: {last_line(done.stderr or done.stdout)}")
            return failed_steps[name]
    (folder / "whole").touch()
    return None


def last_line(text):
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1][-200:] if lines else "without a word"


UNSHARE = ["unshare", "--map-root-user", "--net"]


def absent(*programs):
    """Why these programs cannot run, or None."""
    return next((f"{name} is not on PATH" for name in programs if not shutil.which(name)), None)


def no_namespaces():
    """Why there can be no namespaces, or None. A system may forbid them to ordinary users, but not to root."""
    if why := absent("unshare", "ip"):
        return why
    probe = subprocess.run([*UNSHARE, "ip", "link", "set", "lo", "up"], capture_output=True, text=True)
    if probe.returncode == 0:
        return None
    if os.geteuid() == 0:
        return Broken(f"root cannot make namespaces: {last_line(probe.stderr)}")
    return "this user may not make namespaces"


def alone():
    """Goes on in a network namespace of its own, or returns why it cannot."""
    if os.environ.get("DYNAMO_TEST_ALONE"):
        return None
    if why := no_namespaces():
        return why
    os.environ["DYNAMO_TEST_ALONE"] = "1"
    up = 'ip link set lo up && exec "$@"'
    os.execvp(UNSHARE[0], [*UNSHARE, "sh", "-c", up, "sh", sys.executable, *sys.argv])


def free_port():
    """A port that is free now, as the one after it is."""
    while True:
        with socket.socket() as one, socket.socket() as next_one:
            one.bind(("127.0.0.1", 0))
            try:
                next_one.bind(("127.0.0.1", one.getsockname()[1] + 1))
            except (OSError, OverflowError):
                continue
            return one.getsockname()[1]


@contextlib.contextmanager
def nodes(binary, folder, answers, aliases=(), count=1):
    """A cluster of nodes with the scripted mock engine; their addresses."""
    write(folder / "script.jsonl", "".join(json.dumps(answer) + "\n" for answer in answers))
    config = (
        f'[engine]\nkind = "mock"\naliases = {json.dumps(aliases)}\n'
        f'[engine.mock]\nscript = "{folder}/script.jsonl"\nspeedup = 50.0\n[nvme]\nmib = 0\n'
    )
    write(folder / "node.toml", config)
    with contextlib.ExitStack() as stack:
        urls, verb = [], ["start"]
        for number in range(count):
            data, out, err = (folder / f"{name}-{number}" for name in ("data", "out", "err"))
            listen = f"127.0.0.1:{free_port()}"
            options = ["--config", folder / "node.toml", "--data-dir", data, "--http", "127.0.0.1:0"]
            command = [binary, *verb, *options, "--listen", listen]
            node = stack.enter_context(subprocess.Popen(command, stdout=out.open("w"), stderr=err.open("w")))
            stack.callback(node.kill)
            until = time.monotonic() + 60
            while "\n" not in out.read_text():
                if node.poll() is not None or time.monotonic() > until:
                    raise RuntimeError(f"the node does not start: {err.read_text()[-400:]}")
                time.sleep(0.05)
            urls.append(out.read_text().split()[1])
            if number == 0:
                verb = ["join", listen, "--token-file", data / "join-token"]
        yield urls


def end_all(home):
    """Ends what runs with this home: agents leave daemons behind."""
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if f"HOME={home}".encode() in (process / "environ").read_bytes().split(b"\0"):
                os.kill(int(process.name), signal.SIGKILL)
        except OSError:
            pass


def run_cases(cases, *arguments):
    """Runs cases and prints a line for each and the counts; the exit status.

    A case is its name, why it cannot run (or None), and a function of the arguments that returns
    why it failed (or None).
    """
    passed = failed = skipped = 0
    for name, obstacle, attempt in cases:
        if obstacle is not None and not isinstance(obstacle, Broken):
            skipped += 1
            print(f"SKIPPED {name}: {obstacle}", flush=True)
            continue
        begun = time.monotonic()
        why = obstacle or attempt(*arguments)
        took = time.monotonic() - begun
        failed, passed = failed + (why is not None), passed + (why is None)
        word = "ok" if why is None else "FAILED"
        text = "" if why is None else f": {why}"
        print(f"{word} {name} ({took:.1f} s){text}", flush=True)
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    return int(failed > 0)


def run_alone(cases):
    """Runs cases without a network. The function of each gets a scratch folder of its own."""
    why = alone()
    if isinstance(why, Broken):
        return run_cases([(name, why, None) for name, _, _ in cases])
    if why:
        print(f"note: what runs here can reach the network: {why}")

    def in_scratch(attempt):
        with tempfile.TemporaryDirectory(prefix="dynamo-outside-") as scratch:
            try:
                return attempt(pathlib.Path(scratch))
            except (AssertionError, RuntimeError, OSError, subprocess.TimeoutExpired) as error:
                return str(error) or repr(error)

    return run_cases([(name, obstacle, functools.partial(in_scratch, it)) for name, obstacle, it in cases])
