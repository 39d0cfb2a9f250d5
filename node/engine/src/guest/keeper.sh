#!/bin/sh
# Ends an engine's process group and removes its folder ($1) when standard input closes, which it
# does however the node ends. The first line of input is the group's id.
trap '' HUP INT TERM

# Waits at most so many tenths of a second for the group to end.
wait_for_group() {
    tenths=$1
    while [ "$tenths" -gt 0 ] && kill -s 0 -- "-$group"; do
        sleep 0.1
        tenths=$((tenths - 1))
    done
}

if read -r group; then
    read -r _
    kill -s TERM -- "-$group"
    kill -s CONT -- "-$group"
    wait_for_group 30
    # Python's resource tracker removes the others' shared memory once they are gone.
    grep -lE "^NSpgid:.$group([^0-9]|$)" /proc/[0-9]*/status | cut -d / -f 3 | while read -r pid; do
        grep -q resource_tracker "/proc/$pid/cmdline" || kill -s KILL "$pid"
    done
    wait_for_group 50
    kill -s KILL -- "-$group"
fi
rm -rf -- "$1"
