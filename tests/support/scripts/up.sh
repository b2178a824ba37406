#!/usr/bin/env bash
# Starts MongoDB and RabbitMQ for local development and prints their URIs. Uses Docker if it is
# available, and otherwise processes in .servers/run. Stop them with down.sh.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here/../../.."
# shellcheck source=tests/support/scripts/run.sh
. "$here/run.sh"

containers() {
    if docker compose version >/dev/null 2>&1; then
        docker compose up -d --wait >&2
    else
        docker-compose up -d >&2
        # The standalone docker-compose has no --wait.
        until [[ $(docker-compose ps -q mongodb rabbitmq | xargs docker inspect -f '{{.State.Health.Status}}' |
            sort -u) == healthy ]]; do sleep 1; done
    fi
}

processes() {
    "$here/install.sh" python
    start mongod "$mongod_port" "$here/mongod.sh" "$run/mongod" "$mongod_port" --replSet rs0
    start rabbit "$rabbit_port" "$here/rabbit.sh" "$run/rabbit" "$rabbit_port" rabbitmq-server
    python3 "$here/initiate.py" "$mongod_port" || fail_startup mongod
    for ((end = SECONDS + 60; SECONDS < end; )); do
        ! broker_is_ready || return 0
        is_running rabbit || fail_startup rabbit
        sleep 0.1
    done
    fail_startup rabbit
}

# Starts a server in its own directory and session, unless it is already running.
start() {
    local name=$1 port=$2
    shift 2
    ! is_running "$name" || return 0
    stop "$name"
    if { : <>"/dev/tcp/127.0.0.1/$port"; } 2>/dev/null; then
        echo "up.sh: port $port is in use by another process" >&2
        exit 1
    fi
    mkdir -p "$run/$name"
    (cd "$run/$name" && exec setsid "$@" </dev/null >"../$name.log" 2>&1) &
    echo $! >"$run/$name.pid"
}

# Succeeds if the broker responds to the AMQP protocol header.
broker_is_ready() {
    {
        printf 'AMQP\0\0\11\1' >&3
        [[ $(head -c 1 <&3 | od -An -tu1) -eq 1 ]]
    } 2>/dev/null 3<>"/dev/tcp/127.0.0.1/$rabbit_port"
}

fail_startup() {
    tail -n 20 "$run/$1.log" >&2
    echo "up.sh: $1 failed to start; see $run/$1.log" >&2
    exit 1
}

if [[ -z ${UP_FOLDER-} ]] && docker info >/dev/null 2>&1; then
    containers
    mongod_port=27017 rabbit_port=5672
else
    processes
fi
echo "export TOA_OUTBOX_MONGODB='mongodb://127.0.0.1:$mongod_port/tea?replicaSet=rs0'"
echo "export TOA_OUTBOX_AMQP='amqp://guest:guest@127.0.0.1:$rabbit_port/%2f'"
