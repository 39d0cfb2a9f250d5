# shellcheck shell=bash
# docs.py sources this before each block, with the machine's address. It makes the terminal of a
# reader on that machine, and has the functions for the comments `before` and `check`.
set -eo pipefail
machine=$DOCS_SCRATCH/$1

if [ ! -d "$machine" ]; then
    mkdir -p "$machine"/{checkout,bin,nodes,.cache/dynamo-node}
    ln -s "${DOCS_BINARY%/*/*}" "$machine/.cache/dynamo-node/target"
    ln -s "$DOCS_BINARY" "$machine/bin/dynamo-node"
    ln -s "$DOCS_ROOT/node" "$machine/checkout/node"
    # curl's exit status would hide an HTTP error.
    printf 'fail-with-body\nno-progress-meter\n' >"$machine/.curlrc"
    # ./dev works in the real checkout, where it finds its build done.
    cat >"$machine/checkout/dev" <<SCRIPT
#!/bin/bash
$(export -p)
exec "$DOCS_ROOT/dev" "\$@"
SCRIPT
    # The flags and variables come from the section "vLLM on a CPU".
    if [ -n "${DYNAMO_TEST_VLLM:-}" ]; then
        cpu=$(sed -n '/^### vLLM on a CPU/,/^## /p' "$DOCS_ROOT/docs/engines.md" | tr '\n' ' ' | tr '`' '\n')
        variables=$(grep '^export ' <<<"$cpu")
        flags=$(grep '^--.* ' <<<"$cpu")
        cat >"$machine/bin/vllm" <<SCRIPT
#!/bin/sh
$variables
[ "\$1" != serve ] || set -- "\$@" $flags
exec "$(command -v "$DYNAMO_TEST_VLLM")" "\$@"
SCRIPT
        chmod +x "$machine/bin/vllm"
    fi
    if [ -n "${DYNAMO_TEST_SGLANG:-}" ]; then
        printf '#!/bin/sh\nexec "%s" "$@"\n' "$DYNAMO_TEST_SGLANG" >"$machine/bin/sglang"
        chmod +x "$machine/bin/sglang"
    fi
    chmod +x "$machine/checkout/dev"
    (
        export HF_HOME=${HF_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/huggingface} HF_HUB_OFFLINE=1
        export HOME=$machine PATH=$machine/bin:$PATH TMPDIR=$DOCS_SCRATCH
        export -p
        echo "unset ${!XDG_*} ${!DYNAMO_*} CURL_HOME"
    ) >"$machine/variables"
fi
# shellcheck disable=SC1091 # Written above.
. "$machine/variables"
cd "$machine/checkout"

# usage: keep_variables STATUS. Ends a block.
keep_variables() {
    { export -p; grep '^unset ' "$machine/variables"; } >"$machine/next"
    mv "$machine/next" "$machine/variables"
    exit "$1"
}

# usage: terminal NAME CONDITION COMMAND... Runs the command as in another terminal, and returns
# when the condition holds. It first stops what ran in the terminal of that name.
terminal() {
    local files=$machine/nodes/$1 condition=$2
    stop "$files.pid"
    shift 2
    : >"$files.out"
    env "$@" </dev/null >"$files.out" 2>"$files.err" &
    echo $! >"$files.pid"
    until eval "$condition"; do
        kill -0 $! 2>/dev/null || { tail -n 30 "$files.err" >&2; return 1; }
        sleep 0.1
    done
}

# usage: stop PID_FILE...
stop() {
    local file
    for file in "$@"; do
        [ -e "$file" ] || continue
        kill "$(cat "$file")" 2>/dev/null || true
        tail --pid "$(cat "$file")" -s 0.1 -f /dev/null
        rm "$file"
    done
}

# Stops the nodes and servers on both machines, and removes their data folders.
start_afresh() {
    stop "$DOCS_SCRATCH"/*/nodes/*.pid
    rm -rf "$DOCS_SCRATCH"/*/.local/share/dynamo-node
}

dynamo-node() {
    # shellcheck disable=SC2016 # `terminal` evaluates the condition.
    case $1 in
    start | join) terminal "$1" 'grep -q ^ready "$files.out"' dynamo-node "$@" ;;
    *) command dynamo-node "$@" ;;
    esac
}

vllm() {
    [[ $* =~ --port\ ([0-9]+) ]]
    terminal vllm "curl -so /dev/null http://127.0.0.1:${BASH_REMATCH[1]}/health" vllm "$@"
}

sglang() {
    [[ $* =~ --port\ ([0-9]+) ]]
    terminal sglang "curl -so /dev/null http://127.0.0.1:${BASH_REMATCH[1]}/health" sglang "$@"
}

copy_join_token() { cp "$DOCS_SCRATCH/10.0.0.1/.local/share/dynamo-node/join-token" .; }

# usage: has_flags COMMAND FLAG... For a block that shows a command's syntax.
has_flags() {
    local help flag
    help=$($1 --help)
    for flag in "${@:2}"; do
        grep -qE -- "$flag( |\$)" <<<"$help" || { echo "$1 has no $flag" >&2; return 1; }
    done
}

# usage: members COUNT. Waits until so many nodes are alive, with an engine each.
members() {
    local end=$((SECONDS + 60))
    until dynamo-node status --json | jq -e "[.nodes[] | select(.state == \"alive\" and .engines != [])] | length == $1"; do
        [ $SECONDS -lt $end ] || { dynamo-node status >&2; return 1; }
        sleep 0.1
    done
}

# usage: turn TEXT [CURL_FLAGS...]. A long request of the session `ID`.
turn() {
    jq -n --arg text "$(seq -s ' ' 300) $1" '{messages: [{role: "user", content: $text}], max_tokens: 4, temperature: 0}' |
        curl http://127.0.0.1:8000/v1/chat/completions -H 'content-type: application/json' \
            -H 'x-dynamo-session-id: ID' -d @- "${@:2}"
}

# A node on the mock engine that has served a turn.
serving() {
    dynamo-node start --engine mock
    turn first
}

# usage: openai_server PORT. A node of another cluster, which stands in for any OpenAI server.
openai_server() {
    terminal server "curl -so /dev/null http://127.0.0.1:$1/health" dynamo-node start --engine mock \
        --model HuggingFaceTB/SmolLM2-135M-Instruct --http "$1" --listen 7700 --data-dir server
}

# Writes trace.jsonl: four sessions of five turns.
trace() {
    jq -nc 'range(20) as $n | [range($n / 4 + 1 | floor) | . + $n % 4 * 100] as $ids |
        {timestamp: ($n * 100), session_id: "s\($n % 4)", input_length: (512 * ($ids | length)), output_length: 8, hash_ids: $ids}' >trace.jsonl
}
