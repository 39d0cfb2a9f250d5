#!/usr/bin/env python3
"""Runs real coding agents against two nodes with scripted answers.

usage: harness.py BINARY CACHE [AGENT | AGENT/SCENARIO ...]

Each agent is installed from npm into CACHE, in the version that agents.py names, and run in a network
namespace with nothing but loopback, where the machine allows that. Its requests go to the nodes in turn.
A scenario's script reaches its last answer only if each step has put the expected text into the prompt.
An agent passes when it has shown that answer and ended by itself, and the nodes have refused only what
they should. Ends with a line `N passed, N failed, N skipped`.
"""
import dataclasses
import functools
import json
import pathlib
import sys
import threading
import tomllib
from collections.abc import Callable

from agents import ANSWERED, CLAUDE, CLINE, CODEX, COMPACT, LOOK, OPENCODE, PI, PNG, QWEN, Desk
from common import end_all, installed, nodes, printed, run_alone
from relay import relayed

PATIENCE_S = 120
COMMAND = "echo written > marker.txt"
ASK, DONE = "Please do the task MARK-TASK in this folder.", "FINISHED"


@dataclasses.dataclass
class Scenario:
    """What the user says, and what the model answers: the first answer whose cue is in the prompt."""

    turns: list
    answers: list
    # Asserts what the exchanges with the nodes must show.
    check: Callable = lambda exchanges: None
    writes: bool = True
    # The status of each refusal, other than that of a WebSocket.
    refusals: tuple = ()


def say(cue, text):
    return {"prompt_contains": cue, "chunks": ["<think>\nhm\n</think>\n\n", text + ANSWERED]}


def call(cue, said, tool, arguments):
    text = json.dumps({"name": tool, "arguments": arguments})
    # Cut within the marker, as real tokens cut it.
    chunks = [f"<think>\nI act.\n</think>\n\n{said} <tool_", f"call>{text}</tool_call>"]
    return {"prompt_contains": cue, "chunks": chunks}


def calls(steps):
    """Answers that make calls in order. A step is a tool, its arguments, and a text that it adds to the prompt."""
    answers, cue = [], ASK
    for number, (tool, arguments, result) in enumerate(steps):
        said = f"This is step {number}."
        # A step without the expected result ends the task instead of being repeated.
        answers[:0] = [say(said, f"{tool} has failed."), call(cue, said, tool, arguments)]
        cue = result
    return [say(cue, DONE), *answers]


def task(shell, *before):
    """The agent writes a file with its shell tool, after the steps `before`."""
    return Scenario([ASK], calls([*before, (*shell, COMMAND)]))


def image(shell):
    """A pasted image becomes a note, and the task of the next turn is done with it in the history."""

    def check(exchanges):
        later = [it for it in exchanges if PNG in it.request and ASK in it.request]
        assert later, "the image is not in the history of the next turn"
        assert any("I have no eyes." in it.request for it in later), "the model got no note"
        assert all(any(".content[" in hint for hint in it.hints()) for it in later), "the image is not in the hints"

    answers = [*task(shell).answers, say("this model reads text only]", "I have no eyes.")]
    return Scenario([LOOK, ASK], answers, check)


def compaction(instruction, sign):
    """The turn after a compaction gets the summary. `sign` is in a request or header of the expected kind."""

    def check(exchanges):
        assert any(sign in it.request or sign in it.headers for it in exchanges), f"no request has {sign}"

    summary = "<summary>The user has greeted MARK-SUMMARY.</summary>"
    # Cline keeps the last turn as it is, so it needs one before that.
    turns = ["Good morning.", "Good evening.", COMPACT, "Go on."]
    return Scenario(turns, [say("MARK-SUMMARY", DONE), say(instruction, summary)], check, writes=False)


def subagent(shell, spawn, wait=None):
    """A subagent writes the file, and its report reaches its parent, which repeats the call `wait` until then."""
    said = "I delegate."
    waiting = call(said, "I wait.", *wait) | {"pace_ms": 200} if wait else say(said, "There is no report.")
    child = [say(COMMAND, "MARK-REPORT"), waiting, call("MARK-CHILD", "I write.", *shell)]
    return Scenario([ASK], [say("MARK-REPORT", DONE), *child, call(ASK, said, *spawn)])


def claude_scenarios():
    spawn = {"description": "writes the marker", "prompt": "MARK-CHILD", "run_in_background": False}

    def load(tool):
        return "ToolSearch", {"query": f"select:{tool}"}, f"{tool} is now available"

    search = [load("WebSearch"), ("WebSearch", {"query": "weather"}, "web search is not available on this server")]
    return {
        "task": task(BASH, load("CronList"), ("CronList", {}, "No scheduled jobs")),
        "image": image(BASH),
        "compaction": compaction("create a detailed summary of the conversation", "x-claude-code-context-compacted"),
        "subagent": subagent(BASH, ("Agent", spawn)),
        "subagent-sonnet": subagent(BASH, ("Agent", spawn | {"model": "sonnet"})),
        # Claude Code tries a refused request three more times, with fewer beta features.
        "web-search": dataclasses.replace(task(BASH, *search), refusals=(400,) * 4),
    }


def codex_scenarios(shell, compacted, spawn=(), wait=None):
    # For most models, `wait_agent` needs the subagent's id, which a script cannot know.
    wait = wait or ("exec_command", {"cmd": "true"})
    return {
        "task": task(shell),
        "image": image(shell),
        "compaction": compacted,
        "subagent": subagent(shell, ("spawn_agent", {"message": "MARK-CHILD", **dict(spawn)}), wait),
    }


SHELL = {"command": COMMAND, "description": "writes the marker"}
BASH = "Bash", SHELL
EXEC = "exec_command", {"cmd": COMMAND}
JAVASCRIPT = "exec", {"input": f"await tools.exec_command({{cmd: '{COMMAND}'}})"}
COMMANDS = "run_commands", {"commands": [COMMAND]}
BY_CODEX = compaction("CONTEXT CHECKPOINT COMPACTION", "MARK-SUMMARY")
BY_NODE = compaction("replaced by your summary", '"type":"compaction"')
GOAL = [("tool_search", {"query": "get_goal"}, "get_goal is now available"), ("get_goal", {}, '"goal":null')]
# An agent's program, the options of its set-up, and its scenarios. Only those named `*-alias` get the manual's aliases.
AGENTS = {
    "claude-code": (CLAUDE, {}, claude_scenarios()),
    "claude-code-alias": (CLAUDE, {"names_model": False}, claude_scenarios()),
    "codex": (CODEX, {}, codex_scenarios(EXEC, BY_CODEX)),
    "codex-base-url": (CODEX, {"built_in": True}, codex_scenarios(EXEC, BY_NODE)),
    # Codex has other tools for the models that it knows by name. This one is its default.
    "codex-alias": (
        CODEX,
        {"built_in": True, "model": "gpt-6.3-astra"},
        codex_scenarios(JAVASCRIPT, BY_NODE, {"task_name": "marker", "fork_turns": "none"}, ("wait_agent", {})),
    ),
    "codex-search-alias": (CODEX, {"model": "gpt-5.5"}, {"task": task(EXEC, *GOAL)}),
    "cline": (
        CLINE,
        {},
        {
            "task": task(COMMANDS),
            "image": image(COMMANDS),
            "compaction": compaction("Summarize this session", "MARK-SUMMARY"),
            "subagent": subagent(COMMANDS, ("spawn_agent", {"systemPrompt": "Be brief.", "task": "MARK-CHILD"})),
        },
    ),
    "opencode": (OPENCODE, {}, {"task": task(("bash", SHELL))}),
    "pi": (PI, {}, {"task": task(("bash", {"command": COMMAND}))}),
    "qwen-code": (QWEN, {}, {"task": task(("run_shell_command", SHELL | {"is_background": False}))}),
}


def judge(scenario, desk, exchanges):
    refused = tuple(it.status for it in exchanges if it.status not in (200, 426))
    assert refused == scenario.refusals, f"the nodes refused with {refused}, not with {scenario.refusals}"
    assert all(it.status == 426 for it in exchanges if "upgrade" in it.headers), "a WebSocket did not get 426"
    assert DONE in desk.output, "it did not show the last answer"
    assert (desk.work / "marker.txt").exists() == scenario.writes, "the marker file was not written"
    scenario.check(exchanges)


def attempt(binary, name, scenario, folder, scratch):
    """Why the agent failed; None when it passed."""
    program, options, _ = AGENTS[name]
    aliases = tomllib.loads(printed("Aliases")[0])["engine"]["aliases"] if name.endswith("-alias") else []
    answers = [*scenario.answers, say("", "Hello.")]
    with nodes(binary, scratch, answers, aliases, count=2) as urls, relayed(urls) as (url, exchanges):
        desk = Desk(folder / "node_modules/.bin" / program.command, scratch, url)
        deadline = threading.Timer(PATIENCE_S, end_all, [desk.home])
        deadline.start()
        try:
            program.talk(desk, scenario.turns, **options)
            judge(scenario, desk, exchanges)
        except (AssertionError, OSError) as error:
            why = f"still there after {PATIENCE_S} s" if deadline.finished.is_set() else error
            refusals = {f"{it.method} {it.path}: {it.response}" for it in exchanges if it.status not in (200, 426)}
            return "\n  ".join([str(why), *refusals, repr(desk.output[-600:])])
        finally:
            deadline.cancel()
            end_all(desk.home)
    return None


def main():
    binary, cache = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
    chosen = set(sys.argv[3:])
    known = [f"{name}/{title}" for name, (_, _, scenarios) in AGENTS.items() for title in scenarios]
    for name in chosen - {*AGENTS, *known}:
        sys.exit(f"error: there is no agent or scenario {name}\nhelp: one of {', '.join(known)}")
    cases = []
    for name, (program, _, scenarios) in AGENTS.items():
        folder = cache / program.package.replace("/", "-").lstrip("@")
        for title, scenario in scenarios.items():
            if not chosen or chosen & {name, f"{name}/{title}"}:
                missing = installed(program.steps(folder), folder)
                run = functools.partial(attempt, binary, name, scenario, folder)
                cases.append((f"{name}/{title} {program.package.rsplit('@', 1)[1]}", missing, run))
    sys.exit(run_alone(cases))


main()
