#!/usr/bin/env bash
# Runs a private PostgreSQL server. Usage: postgres.sh DATA PORT [ARGUMENT...]
#
# A missing DATA is copied from the template, which install.sh creates with `postgres.sh DATA init`.
# `postgres.sh DATA standby PRIMARY_PORT` creates the DATA of a streaming standby.
set -euo pipefail
support=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
prefix=$(cd "$support/../../../.servers/postgresql-18" && pwd)
data=$1 port=$2
shift 2
source "$support/postgres_common.sh"

case $port in
init)
    exec "${as_user[@]}" "$prefix/bin/initdb" --pgdata "$data" --username postgres --auth trust \
        --encoding UTF8 --no-locale --no-sync
    ;;
standby)
    exec "${as_user[@]}" "$prefix/bin/pg_basebackup" --pgdata "$data" --username postgres \
        --host 127.0.0.1 --port "$1" --write-recovery-conf --create-slot --slot "standby_$$" \
        --checkpoint fast --no-sync --no-manifest
    ;;
esac

if [[ ! -d $data ]]; then
    "${as_user[@]}" cp -R "$prefix/template" "$data"
    print_hba >"$data/pg_hba.conf"
    echo 'host replication postgres 127.0.0.1/32 trust' >>"$data/pg_hba.conf"
fi
rm -f "$data/postmaster.pid"

# A killed server would leak its System V segment. Once marked for removal, the segment disappears
# with the last process. The outer subshell keeps this job from becoming a child of the server.
( (
    until read -r _ segment < <(sed -n 7p "$data/postmaster.pid") && ipcrm -m "$segment"; do
        kill -0 $$ || exit
        sleep 0.02
    done
) 2>/dev/null &)

# Write nothing outside DATA. Durability keeps its defaults, because benchmarks use this server too.
# Passwords are hashed cheaply, because clients are built without optimization.
exec "${as_user[@]}" "$prefix/bin/postgres" -D "$data" -p "$port" -h 127.0.0.1 \
    --unix_socket_directories= --dynamic_shared_memory_type=mmap --max_connections=1000 \
    --scram_iterations=16 "$@"
