#!/usr/bin/env bash
# Runs a private MongoDB server. Usage: mongod.sh DATA PORT [ARGUMENT...]
set -euo pipefail
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/current" && pwd)
data=$1 port=$2
shift 2

# Every collection and index is an open file, so the usual soft limit of 1024 is too low.
ulimit -Sn hard

# install.sh builds this library for the servers that need it. See yield.c.
[[ ! -e $prefix/yield.so ]] || export LD_PRELOAD=$prefix/yield.so

# Use a small cache, because tests run many servers at once.
[[ $* == *wiredTigerCacheSizeGB* ]] || set -- --wiredTigerCacheSizeGB 0.5 "$@"

# Write nothing outside DATA.
exec "$prefix/bin/mongod" \
    --dbpath "$data" --port "$port" --bind_ip 127.0.0.1 --nounixsocket \
    --setParameter diagnosticDataCollectionEnabled=false \
    "$@"
