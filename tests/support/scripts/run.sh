# Settings and functions shared by up.sh and down.sh, which source it from the project root.
# shellcheck shell=bash disable=SC2034

run=${UP_FOLDER:-$PWD/.servers/run}
mongod_port=${UP_MONGODB_PORT:-27117}
rabbit_port=${UP_RABBITMQ_PORT:-5772}

# Succeeds if the recorded pid still belongs to our server and has not been reused.
is_running() {
    [[ -f $run/$1.pid ]] && [[ /proc/$(<"$run/$1.pid")/cwd -ef $run/$1 ]]
}

# Kills a server's process group, including helpers that have outlived the server.
stop() {
    [[ -f $run/$1.pid ]] || return 0
    local process group
    for process in /proc/[0-9]*; do
        [[ $process/cwd -ef $run/$1 ]] || continue
        { read -r _ _ _ _ group _ <"$process/stat"; } 2>/dev/null || continue
        [[ $group != "$(<"$run/$1.pid")" ]] || kill -KILL "${process#/proc/}" 2>/dev/null || true
    done
    while is_running "$1"; do sleep 0.05; done
    rm "$run/$1.pid"
}
