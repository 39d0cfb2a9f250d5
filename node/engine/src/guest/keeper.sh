#!/bin/sh
# Ends an engine's process group and removes its folder ($1) when standard input closes, which it
# does however the node ends. The first line of input is the group's id.
trap '' HUP INT TERM
if read -r group; then
    read -r _
    kill -s TERM -- "-$group"
    kill -s CONT -- "-$group"
    tenths=0
    while [ "$tenths" -lt 80 ] && kill -s 0 -- "-$group"; do
        sleep 0.1
        tenths=$((tenths + 1))
    done
    kill -s KILL -- "-$group"
fi
rm -rf -- "$1"
