"""Runs the commands of README.md and docs/*.md as they are printed.

usage: docs.py BINARY SUITE... [PAGE.md...]

Each page gets namespaces of its own, with two machines and no other network. Its blocks run in
order on 10.0.0.1, in an empty folder, and share their nodes and exported variables. A block passes
if all its commands succeed. docs/testing.md lists the comments that a page can put before a block;
blocks without `runs with` are in the suite `quick`.
"""

import functools
import os
import pathlib
import re
import shlex
import subprocess
import sys
import tempfile
from dataclasses import dataclass

from common import UNSHARE, absent, no_namespaces, run_cases

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
MACHINES = ["10.0.0.1", "10.0.0.2"]
SUITES = ["quick", "docs", "python", "vllm", "sglang"]
MARKS = ["not run", "runs with", "after", "before", "replace", "save as", "check"]
# Blocks in these languages hold no commands.
DATA = ["caddyfile", "ini", "json", "rust", "text", "toml"]
BLOCK = re.compile(r"^((?: *<!--.*-->\n)*)( *)```(.*)\n((?:.*\n)*?) *```$", re.MULTILINE)
PATIENCE_S = 1500
NETWORK = """
mount -t tmpfs none /run
mount -t tmpfs none /dev/shm
ip netns add "$1"
ip link add first type veth peer name second netns "$1"
ip address add "$0/24" dev first
for device in lo first; do ip link set "$device" up; done
nsenter --net="/run/netns/$1" sh -ec "ip address add $1/24 dev second; ip link set lo up; ip link set second up"
"""


@dataclass
class Block:
    name: str
    language: str
    text: str
    marks: dict

    def suite(self):
        return None if "not run" in self.marks else self.marks.get("runs with", "quick")


def blocks(page):
    """The page's blocks of commands, in the order in which they run."""
    source, found = page.read_text(), []
    for match in BLOCK.finditer(source):
        comments, indent, language, text = match.groups()
        line = source.count("\n", 0, match.start(3)) + 1
        name = f"{page.relative_to(ROOT)}:{line}"
        marks = dict(re.findall(r"<!-- ([^:\n]+): (\S.*) -->", comments))
        block = Block(name, language, re.sub(f"(?m)^{indent}", "", text), marks)
        if len(marks) != comments.count("\n") or marks.keys() - MARKS or block.suite() not in [*SUITES, None]:
            sys.exit(f"error: {name} has a comment that is not known, or one twice\nhelp: see docs/testing.md")
        if language not in DATA:
            waits = found and found[-1].marks.get("after") == "the next block"
            found.insert(len(found) - bool(waits), block)
    return found


def steps(block):
    """Pairs of a machine and a script. Lines above the first `# On ADDRESS` are for every machine."""
    text = block.text
    if "replace" in block.marks:
        word, value = block.marks["replace"].split(" by ", 1)
        text = re.sub(rf"\b{word}\b", lambda _: value, text)
    if "save as" in block.marks:
        return [(MACHINES[0], f"printf %s {shlex.quote(text)} > {block.marks['save as']}")]
    if block.language == "python":
        return [(MACHINES[0], f"python3 -c {shlex.quote(text)}")]
    if re.fullmatch(r"dynamo-node .* \[--.*\n", text):
        command, flags = re.match(r"[a-z -]+?(?= --| \[| [A-Z])", text)[0], re.findall(r"--[a-z-]+", text)
        return [(MACHINES[0], f"has_flags '{command}' {' '.join(flags)}")]
    common, *parts = re.split(r"(?m)^# On (10\.0\.0\.[12])\b(.*)\n", text)
    scripts = [
        (machine, ("copy_join_token\n" if "join-token" in remark else "") + common + commands)
        for machine, remark, commands in zip(parts[::3], parts[1::3], parts[2::3])
    ]
    return scripts or [(MACHINES[0], common)]


def shell(scratch, machine, script, given=""):
    """Runs a script on a machine; returns its output, or raises if it fails."""
    enter = [] if machine == MACHINES[0] else ["nsenter", f"--net=/run/netns/{machine}"]
    script = f". {shlex.quote(str(HERE / 'docs.sh'))} {machine}\n{script}\nkeep_variables $?"
    # Not pipes: the nodes that the script leaves running would keep them open.
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        options = {"input": given, "text": True, "stdout": out, "stderr": err, "timeout": PATIENCE_S}
        try:
            code = subprocess.run([*enter, "bash", "-c", script], cwd=scratch, check=False, **options).returncode
        except subprocess.TimeoutExpired:
            code = f"still there after {PATIENCE_S} s"
        out.seek(0)
        err.seek(0)
        said = out.read()
        if code != 0:
            raise RuntimeError(f"on {machine}, exit {code}:\n{said[-2000:]}{err.read()[-4000:]}")
        return said


def attempt(block, scratch):
    """Why the block failed, or None."""
    said = ""
    try:
        shell(scratch, MACHINES[0], block.marks.get("before", ""))
        for machine, script in steps(block):
            said += shell(scratch, machine, script)
        shell(scratch, MACHINES[0], block.marks.get("check", ""), said)
    except RuntimeError as error:
        return f"{error}\nthe block printed: {said[-2000:]}"
    return None


def run_page(page, suites, scratch):
    """Inside the page's namespaces."""
    subprocess.run(["sh", "-e", "-c", NETWORK, *MACHINES], check=True)
    chosen = [block for block in blocks(page) if block.suite() in suites]
    return run_cases([(block.name, None, functools.partial(attempt, block)) for block in chosen], scratch)


def main():
    binary, words = pathlib.Path(sys.argv[1]).resolve(), sys.argv[2:]
    pages = [ROOT / word for word in words if word.endswith(".md")]
    suites = [word for word in words if not word.endswith(".md")]
    if scratch := os.environ.get("DOCS_SCRATCH"):
        return run_page(pages[0], suites, scratch)
    obstacle = no_namespaces() or absent("nsenter", "curl", "jq", "openssl")
    counts = [0, 0, 0]
    for page in pages or [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]:
        for block in blocks(page):
            if block.suite() is None and "docs" in suites:
                print(f"not run {block.name}: {block.marks['not run']}", flush=True)
        chosen = [block for block in blocks(page) if block.suite() in suites]
        if not chosen:
            continue
        if obstacle:
            return run_cases([(" ".join(["the blocks of", *suites]), obstacle, None)])
        with tempfile.TemporaryDirectory(prefix="docs-") as scratch:
            places = {"DOCS_SCRATCH": scratch, "DOCS_ROOT": str(ROOT), "DOCS_BINARY": str(binary)}
            # All that a page has started ends with its first process, a shell that also reaps orphans.
            alone = [*UNSHARE, "--pid", "--kill-child", "--mount-proc", "sh", "-c", '"$@"; exit', "sh"]
            command = [*alone, sys.executable, __file__, binary, *suites, page]
            done = subprocess.run(command, env=os.environ | places, stdout=subprocess.PIPE, text=True, check=False)
        said = re.fullmatch(r"(?s)(.*\n)(\d+) passed, (\d+) failed, (\d+) skipped\n", done.stdout)
        print(said[1] if said else f"{done.stdout}FAILED {page.name}: its set-up broke\n", end="", flush=True)
        more = map(int, said.groups()[1:]) if said else [0, len(chosen), 0]
        counts = [sum(pair) for pair in zip(counts, more)]
    print("{} passed, {} failed, {} skipped".format(*counts))
    return int(counts[1] > 0)


sys.exit(main())
