#!/usr/bin/env bash
# Runs a private PostgreSQL server. Usage: postgres.sh DATA PORT [ARGUMENT...]
#
# A missing DATA is copied from the template, which install.sh creates with `postgres.sh DATA init`.
set -euo pipefail
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.servers/postgresql-18" && pwd)
data=$1 port=$2
shift 2

# PostgreSQL refuses to run as root. The user `nobody` keeps one capability, because the checkout
# may be in a private directory such as /root. The securebit makes access(2) honour it.
as_user=()
[[ $EUID != 0 ]] || as_user=(
    setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig keep
    --inh-caps +dac_override --ambient-caps +dac_override --securebits +no_setuid_fixup --
)

if [[ $port == init ]]; then
    "${as_user[@]}" "$prefix/bin/initdb" --pgdata "$data" --username postgres --auth trust \
        --encoding UTF8 --no-locale --no-sync
    printf 'host all %s 127.0.0.1/32 %s\n' postgres trust all scram-sha-256 >"$data/pg_hba.conf"
    exit
fi

[[ -d $data ]] || "${as_user[@]}" cp -R "$prefix/template" "$data"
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
