#!/bin/bash
# usage: cases.sh CASE. Started by run.sh, as root inside a bare system that is thrown away afterwards.
set -eux
export PATH=/opt/rust/bin:$PATH DEBIAN_FRONTEND=noninteractive
cd /src

apt_install() { apt-get update -qq && apt-get install -y -qq --no-install-recommends "$@"; }
as_user() { runuser -u user -- env -i HOME=/home/user PATH="$PATH" "$@"; }
add_user() { useradd --create-home user && chown -R user /src; }
absent() { ! command -v "$1"; }

timed() {
    TIMEFORMAT="measured: $*: %0R s, CPU %0U s user + %0S s system"
    time "$@"
}

eventually() {
    local until=$((SECONDS + 300))
    until "$@"; do
        [ $SECONDS -lt $until ] || return 1
        sleep 1
    done
}

# Runs the build scripts that need libclang and a C compiler, without compiling RocksDB.
build_scripts_work() {
    "$@" ROCKSDB_LIB_DIR=/none ./dev cargo check --locked -p rocksdb
}

empty_as_root() {
    ./dev setup
    build_scripts_work env
    absent python3
}

# llvm-dev is llvm-14-dev on Debian 12.
clang_with_sudo() {
    apt_install llvm-dev clang sudo
    add_user
    echo 'user ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/user
    as_user ./dev setup
    build_scripts_work as_user
}

# LLVM brings libclang-cpp.so, which is not libclang. The command that ./dev names must be enough.
llvm_without_root() {
    apt_install llvm-dev
    add_user
    if as_user ./dev demo 2>/tmp/error; then return 1; fi
    grep -x 'error: missing packages: g++ libclang-dev ca-certificates' /tmp/error
    sh -c "$(sed -n 's/^help: run as root: //p' /tmp/error)"
    build_scripts_work as_user
}

demo() {
    timed ./dev demo
    absent python3
}

ci() { timed bash .ci/run; }

package() {
    rm -f /dist/*
    timed ./dev package
    cp target/dist/* /dist
}

# Runs the last request that a node's log on stdin suggests.
answers() { sed -n 's/.*try it: //p' | tail -n 1 | sh | grep '"completion_tokens":[1-9]'; }

# usage: start_alone BINARY. In an empty home folder.
start_alone() {
    apt_install curl ca-certificates
    add_user
    as_user "$1" start >/tmp/out 2>/tmp/log &
    eventually grep -q '^ready' /tmp/out
    answers </tmp/log
    "$1" leave
    wait $!
}

cargo_install() {
    apt_install g++ libclang-dev ca-certificates
    cd /
    timed cargo install --locked --git file:///src dynamo-node --root /usr/local
    start_alone /usr/local/bin/dynamo-node
}

unit() { systemctl show --value -p "$1" dynamo-node; }
log() { journalctl -o cat "_SYSTEMD_INVOCATION_ID=$(unit InvocationID)"; }
logged() { log | grep -- "$1"; }
unit_failed() { [ "$(unit ActiveState)" = failed ]; }

# usage: restart_with CONFIGURATION DROP_IN
restart_with() {
    systemctl stop dynamo-node
    systemctl reset-failed
    printf '%b\n' "$1" >/etc/dynamo-node.toml
    mkdir -p /etc/systemd/system/dynamo-node.service.d
    printf '[Service]\n%b\n' "$2" >/etc/systemd/system/dynamo-node.service.d/override.conf
    systemctl daemon-reload
    systemctl start dynamo-node
}

unit_works() {
    trap 'journalctl -n 20 -u dynamo-node' EXIT
    systemctl enable --now dynamo-node
    eventually logged ^ready
    log | answers
    [ "$(stat -c %U "/proc/$(unit MainPID)")" = dynamo-node ]
    [ -d /var/lib/dynamo-node/cache/huggingface ]

    kill -9 "$(unit MainPID)"
    eventually sh -c 'systemctl show dynamo-node | grep -x NRestarts=1 && dynamo-node status'

    restart_with '[engine]\nmodle = "x"' ''
    eventually unit_failed
    [ "$(unit NRestarts) $(unit ExecMainStatus)" = "0 2" ]
    restart_with '[engine]\nmodel = "/no/such/model"' ''
    eventually unit_failed

    install -d -o dynamo-node /mnt/nvme
    restart_with '[nvme]\ndir = "/mnt/nvme"' ''
    eventually logged 'Read-only file system.*ReadWritePaths'
    restart_with '[nvme]\ndir = "/mnt/nvme"' 'ReadWritePaths=/mnt/nvme\nUnsetEnvironment=HOME'
    eventually logged ^ready
    log | answers
    [ -d /mnt/nvme/nvme/extents ]

    # Joining, as docs/install.md describes it.
    systemctl stop dynamo-node
    find /var/lib/dynamo-node -mindepth 1 -maxdepth 1 ! -name cache -exec rm -r {} +
    dynamo-node start --engine none --data-dir /tmp/first --http 127.0.0.1:8001 --listen 127.0.0.1:7602 >/tmp/first.out &
    eventually grep ^ready /tmp/first.out
    # O7: a port that stays taken ends in the start limit.
    restart_with '[http]\nlisten = 8001' ''
    eventually unit_failed
    journalctl -u dynamo-node | grep 'the port is in use'
    install -o dynamo-node -m 600 /tmp/first/join-token /etc/dynamo-node.token
    restart_with '' 'ExecStart=\nExecStart=dynamo-node join 127.0.0.1:7602 --token-file /etc/dynamo-node.token --config /etc/dynamo-node.toml'
    eventually logged "^ready.*$(grep -o 'cluster=.*' /tmp/first.out)"
    kill $!
}

# usage: has_manual PREFIX
has_manual() {
    zgrep -q Download "$1/share/man/man1/dynamo-node.1.gz"
    bash -c ". $1/share/bash-completion/completions/dynamo-node && complete -p dynamo-node"
}

deb() {
    apt_install /dist/*.deb
    [ "$(unit ActiveState)" = inactive ]
    has_manual /usr
    start_alone dynamo-node
    unit_works
    apt-get purge -y dynamo-node
    [ "$(unit ActiveState)" = inactive ]
    [ -f /var/lib/dynamo-node/node.key ]
}

tarball() {
    tar -xzf /dist/*.tar.gz -C /usr/local --strip-components=1
    systemd-sysusers
    dynamo-node config >/etc/dynamo-node.toml
    has_manual /usr/local
    start_alone dynamo-node
    unit_works
}

"$@"
