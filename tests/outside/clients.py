#!/usr/bin/env python3
"""Runs the SDKs that agents are written with against a node with scripted answers, and checks what it
says against the published API descriptions where these are there. Also runs NVIDIA's clients (nvidia.py).

usage: clients.py BINARY CACHE [FILE | nemo | aiperf ...]

Each client is installed from its registry into CACHE, in a fixed version, and runs in a network of its
own where the machine allows that. Each SDK does a tool round trip, whole and streamed. Ends with a
line `N passed, N failed, N skipped`; without npm its clients are skipped, and a failed installation fails.
"""
import functools
import pathlib
import subprocess
import sys

import nvidia
from common import NPM, PIP, installed, nodes, run_alone

HERE = pathlib.Path(__file__).resolve().parent / "clients"
# The published API descriptions, which are not part of this project.
SUITES = HERE.parents[3] / "shared/suites"
PYTHON = {
    "openai_sdk.py": ["openai==3.57.0"],
    "anthropic_sdk.py": ["anthropic==2.25.0"],
    "conformance.py": ["jsonschema==4.26.0"],
    "langchain_agent.py": ["langchain-openai==1.7.4", "langchain-anthropic==1.7.10"],
}
NODE = {
    "openai_sdk.mjs": ["openai@6.49.0"],
    "anthropic_sdk.mjs": ["@anthropic-ai/sdk@1.14.0"],
    "ai_sdk.mjs": [
        "ai@6.0.326",
        "@ai-sdk/openai@3.0.141",
        "@ai-sdk/anthropic@3.0.140",
        "@ai-sdk/openai-compatible@2.0.92",
    ],
}


def call(name, thinking):
    cities = "".join(
        f'<tool_call>{{"name": "{name}", "arguments": {{"city": "{city}"}}}}</tool_call>'
        for city in ["Oslo", "Rom"]
    )
    text = f"<think>\n{thinking}\n</think>\n\n{cities}"
    # Cut everywhere, as tokens cut.
    return [text[at : at + 7] for at in range(0, len(text), 7)]


ANSWERS = [
    {"prompt_contains": "RESULT-RAIN", "chunks": ["Take an ", "umbrella. 🦀"]},
    {"prompt_contains": "ASK-WEATHER", "chunks": call("get_weather", "Two towns.")},
]


def attempt(binary, command, scratch):
    with nodes(binary, scratch, ANSWERS) as [url]:
        done = subprocess.run([*command, url], capture_output=True, text=True, timeout=120)
    return None if done.returncode == 0 else (done.stdout + done.stderr).strip()[-1500:]


def main():
    binary, cache = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
    chosen = sys.argv[3:]
    cases = []
    for name, packages in PYTHON.items():
        if chosen and name not in chosen:
            continue
        folder = cache / "-".join(packages)
        pip = str(folder / "venv/bin/pip")
        steps = [["python3", "-m", "venv", str(folder / "venv")], [pip, *PIP, *packages]]
        command = [str(folder / "venv/bin/python"), str(HERE / name)]
        missing = installed(steps, folder)
        if name == "conformance.py":
            command.append(str(SUITES))
            if not SUITES.is_dir():
                missing = missing or "../shared/suites is absent"
        cases.append((" ".join([name, *packages]), missing, functools.partial(attempt, binary, command)))
    for name, packages in NODE.items():
        if chosen and name not in chosen:
            continue
        folder = cache / packages[0].replace("/", "-").lstrip("@")
        # A module finds its packages beside itself.
        copy = ["cp", str(HERE / name), str(folder / name)]
        missing = installed([[*NPM, "--prefix", str(folder), *packages]], folder)
        if missing is None:
            subprocess.run(copy, check=True)
        command = ["node", str(folder / name)]
        cases.append((" ".join([name, *packages]), missing, functools.partial(attempt, binary, command)))
    for check, package, needs in [(nvidia.nemo, nvidia.NEMO, ""), (nvidia.aiperf, nvidia.AIPERF, nvidia.AIPERF_NEEDS)]:
        if chosen and check.__name__ not in chosen:
            continue
        folder = cache / package
        # A run imports a small part of these packages, so compiling them all would take longer.
        pip = [str(folder / "venv/bin/pip"), *PIP, "--no-compile"]
        installs = [[*pip, *needs.split()], [*pip, "--no-deps", package]] if needs else [[*pip, package]]
        missing = installed([["python3", "-m", "venv", str(folder / "venv")], *installs], folder)
        cases.append((f"{check.__name__} {package}", missing, functools.partial(check, binary, folder / "venv/bin")))
    sys.exit(run_alone(cases))


main()
