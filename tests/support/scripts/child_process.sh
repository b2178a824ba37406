#!/usr/bin/env bash
# Supervises a test server. Usage: child_process.sh COMMAND [ARGUMENT...]
#
# On SIGTERM or when stdin closes, kills the server and its children and removes its data. The test
# process holds the other end of stdin, so cleanup runs even if the test gets SIGKILL. The input
# line `start` restarts a server that has exited.
#
#   SERVER_PID_FILE   file to write the server's pid to
#   SERVER_DATA_DIR   directory to remove on exit (optional)
set -euo pipefail

# Use a new session, so that Ctrl-C does not reach the server before the test exits.
read -r _ _ _ _ group _ </proc/$$/stat
[[ $group == "$$" ]] || exec setsid "$0" "$@"

server=none

# Succeeds if the pid still belongs to our child and has not been reused.
is_running() {
    local parent
    { read -r _ _ _ parent _ <"/proc/$server/stat"; } 2>/dev/null && [[ $parent == "$$" ]]
}

start() {
    ! is_running || return 0
    # If this script is killed, the kernel kills the server too.
    setpriv --pdeathsig KILL -- "$@" </dev/null &
    server=$!
    echo "$server" >"$SERVER_PID_FILE.new"
    mv "$SERVER_PID_FILE.new" "$SERVER_PID_FILE"
}

cleanup() {
    trap '' TERM INT HUP
    ! is_running || kill -KILL "$server"
    wait
    [[ -z ${SERVER_DATA_DIR:-} ]] || rm -rf -- "$SERVER_DATA_DIR"
    kill -KILL -- "-$$" # the server's children and this shell
}

trap cleanup TERM INT HUP
start "$@"
while read -r line; do
    [[ $line != start ]] || start "$@"
done
cleanup
