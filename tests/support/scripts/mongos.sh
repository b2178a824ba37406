#!/usr/bin/env bash
# Runs a private MongoDB router. Usage: mongos.sh PORT CONFIG_SERVERS
set -euo pipefail
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/current" && pwd)

ulimit -Sn hard

exec "$prefix/bin/mongos" \
    --port "$1" --configdb "$2" --bind_ip 127.0.0.1 --nounixsocket \
    --setParameter diagnosticDataCollectionEnabled=false
