#!/usr/bin/env bash
# Runs a private PgBouncer in transaction mode for all databases of a PostgreSQL server.
#
# Usage: pgbouncer.sh DATA PORT SERVER_PORT [SETTING...]
set -euo pipefail
support=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
prefix=$support/../../../.servers/pgbouncer
data=$1 port=$2 server_port=$3
shift 3
source "$support/postgres_common.sh"

libraries=lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH=$prefix/usr/$libraries:$prefix/$libraries

mkdir -p "$data"
cd "$data"
print_hba >hba.conf
echo '"postgres" ""' >users.txt

# Keep every other default. Settings such as `ignore_startup_parameters` would hide our faults.
cat >pgbouncer.ini <<INI
[databases]
* = host=127.0.0.1 port=$server_port

[pgbouncer]
pool_mode = transaction
listen_addr = 127.0.0.1
listen_port = $port
unix_socket_dir =
auth_type = hba
auth_hba_file = hba.conf
auth_file = users.txt
auth_user = postgres
admin_users = postgres
$(printf '%s\n' "$@")
INI
exec "${as_user[@]}" "$prefix/usr/sbin/pgbouncer" pgbouncer.ini
