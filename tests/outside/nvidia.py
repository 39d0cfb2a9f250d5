"""NVIDIA's clients, for clients.py: the NeMo Agent Toolkit with its hints, and AIPerf with fixed lengths."""
import json
import os
import pathlib
import subprocess
import urllib.request

from common import MODEL, nodes, printed, write
from relay import relayed

NEMO = "nvidia-nat-langchain[openai]==1.9.0"
AIPERF = "aiperf==0.13.0"
# AIPerf's other requirements serve plots, data sets and Kubernetes, and would triple its installation.
AIPERF_NEEDS = """aiofiles~=24.1.0 aiohttp~=3.14 crick~=0.0.8 cyclopts~=4.0 ffmpeg-python~=0.2.0 jinja2~=3.1.5
    msgspec~=0.19 orjson~=3.11.7 pillow~=12.3.0 psutil~=7.0.0 pydantic-settings~=2.10 pyzmq~=26.4.0 rich~=14.1.0
    ruamel-yaml~=0.18.12 setproctitle~=1.3.6 transformers~=5.0 uvloop~=0.22 zstandard~=0.25"""
# Without a tokenizer AIPerf downloads one, although it takes the counts from the node.
TOKENIZER = pathlib.Path(__file__).resolve().parents[1] / "fixtures/tiny-qwen3"
WORKFLOW = """
functions:
  clock: {_type: current_datetime}
workflow: {_type: tool_calling_agent, llm_name: node, tool_names: [clock]}
"""


def run(command, scratch):
    """The output of a command that has a home of its own and no telemetry."""
    env = {"PATH": os.environ["PATH"], "HOME": str(scratch), "NAT_TELEMETRY_ENABLED": "0", "DO_NOT_TRACK": "1"}
    done = subprocess.run(command, cwd=scratch, env=env, capture_output=True, text=True, timeout=300, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output[-1500:]
    return output


def admin(url, path):
    with urllib.request.urlopen(f"{url}/admin/v1/{path}", timeout=60) as response:
        return json.load(response)


def nemo(binary, programs, scratch):
    """A workflow calls a tool. Its hints give both requests their session, priority and pin."""
    call = json.dumps({"name": "clock", "arguments": {"unused": ""}})
    answers = [
        {"prompt_contains": "The current time of day", "chunks": ["It is late."]},
        {"prompt_contains": "ASK-TIME", "chunks": [f"<tool_call>{call}</tool_call>"]},
    ]
    with nodes(binary, scratch, answers) as [node], relayed([node]) as (url, exchanges):
        write(scratch / "workflow.yml", printed("NeMo Agent Toolkit", url)[0] + WORKFLOW)
        output = run([programs / "nat", "run", "--config_file", "workflow.yml", "--input", "ASK-TIME"], scratch)
        assert "It is late." in output, output[-1500:]
        assert [(it.status, it.hints()) for it in exchanges] == [(200, {})] * 2, f"hints were left out: {exchanges}"
        session = json.loads(exchanges[0].request)["nvext"]["agent_hints"]["prefix_id"]
        # The audit log keeps a pin after it has ended. The toolkit asks for its ten requests times 250 ms, rounded up.
        entries = [it for it in map(json.loads, admin(node, "audit?last=50")["lines"]) if it["event"] == "request"]
        granted = [(it["session"], it["priority"], [claim["ttl_ms"] for claim in it["claims"]]) for it in entries]
        assert granted == [(session, 2, [3000])] * 2, f"the requests of {session} got {granted}"
        held = {(row["session"], row["priority"]) for row in admin(node, "blocks")["rows"]}
        assert held == {(session, 2)}, f"the blocks of {session} are held as {held}"


def aiperf(binary, programs, scratch):
    """Each of the two fields makes an answer as long as its limit. Without them, the script ends it sooner."""
    fields = [{}, {"ignore_eos": True}, {"min_tokens": 200}, {"ignore_eos": True, "min_tokens": 200}]
    rows = [{"text": "Hello.", "output_length": 200, "extra": extra} for extra in fields]
    write(scratch / "rows.jsonl", "".join(json.dumps(row) + "\n" for row in rows))
    with nodes(binary, scratch, [{"chunks": ["Short."]}]) as [url]:
        flags = f"""--model {MODEL} --url {url} --endpoint-type chat --streaming --use-server-token-count
            --input-file rows.jsonl --custom-dataset-type single_turn --dataset-sampling-strategy sequential
            --request-count {len(rows)} --workers-max 1 --record-processors 1 --artifact-dir results
            --no-gpu-telemetry --no-server-metrics --ui none"""
        run([programs / "aiperf", "profile", *flags.split(), "--tokenizer", TOKENIZER], scratch)
        sessions = {row["session"] for row in admin(url, "blocks")["rows"]}
    records = list(map(json.loads, (scratch / "results/profile_export.jsonl").read_text().splitlines()))
    records.sort(key=lambda record: record["metadata"]["session_num"])
    lengths = [record["metrics"].get("output_sequence_length", {}).get("value") for record in records]
    # A token is a byte, and the token that ends an answer counts.
    assert lengths == [len("Short.") + 1, 200, 200, 200], f"the answers to {fields} have {lengths} tokens"
    named = {record["metadata"]["x_correlation_id"] for record in records}
    assert sessions and sessions <= named, f"AIPerf's headers name the sessions {named}, not {sessions}"
