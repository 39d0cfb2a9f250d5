#!/bin/sh
# Ends an engine's process group and removes its folder ($1) when standard input closes, which it
# does however the node ends. The first line of input is the group's id; at each later one it
# notes the group's shared memory.
trap '' HUP INT TERM

# Waits at most so many tenths of a second for the group to end.
wait_for_group() {
    tenths=$1
    while [ "$tenths" -gt 0 ] && kill -s 0 -- "-$group"; do
        sleep 0.1
        tenths=$((tenths - 1))
    done
}

members() { grep -lE "^NSpgid:.$group([^0-9]|$)" /proc/[0-9]*/status | cut -d / -f 3; }

# SGLang never removes its files of loads, and a killed Python leaves its semaphores. Their names are
# random, and a semaphore is mapped under another, so they are noted by inode.
note_shared_memory() {
    members | while read -r pid; do
        grep -E ' /dev/shm/(sglang_loads_|sem\.)' "/proc/$pid/maps" | cut -d ' ' -f 5
    done >>"$1/shared"
}

if read -r group; then
    while read -r _; do note_shared_memory "$1"; done
    note_shared_memory "$1"
    kill -s TERM -- "-$group"
    kill -s CONT -- "-$group"
    wait_for_group 30
    # Python's resource tracker removes the others' shared memory once they are gone.
    members | while read -r pid; do
        grep -q resource_tracker "/proc/$pid/cmdline" || kill -s KILL "$pid"
    done
    wait_for_group 50
    kill -s KILL -- "-$group"
    sort -u "$1/shared" | while read -r inode; do
        find /dev/shm -maxdepth 1 -inum "$inode" \( -name 'sglang_loads_*' -o -name 'sem.mp-*' \) -delete
    done
fi
rm -rf -- "$1"
