#!/usr/bin/env bash
# Installs the libraries that the client packages, example writers and test consumers need, and links
# this project's own packages next to them. Called by `install.sh clients`. To use the result, set
# NODE_PATH=.servers/node/node_modules and PYTHONPATH=.servers/python.
set -euo pipefail
# Resolve symlinks, in case `tests` is a link into the project.
cd -P "$(dirname "${BASH_SOURCE[0]}")/../.."

node=.servers/node python=.servers/python
packages=(packages/js/package.json tests/consumers/package.json)
prisma_schema=packages/js/test/sql/schema.prisma
requirements=(packages/python/tests/requirements.txt tests/consumers/requirements.txt)

# Usage: install_into DIR STAMP COMMAND...
# Recreates DIR with COMMAND, unless an earlier run completed with the same STAMP. The stamp
# includes the runtime version, because native modules depend on it.
install_into() {
    local folder=$1 contents=$2
    shift 2
    [[ ! -f $folder/contents || $(<"$folder/contents") != "$contents" ]] || return 0
    echo "Installing $folder" >&2
    rm -rf "$folder"
    mkdir -p "$folder"
    "$@"
    echo "$contents" >"$folder/contents"
}

# Installs all libraries into one directory. Their install scripts would download binaries.
install_node() {
    local all='const { dependencies, devDependencies } = require(path.resolve(file))' clients
    local pairs='Object.entries({ ...dependencies, ...devDependencies }).map((pair) => pair.join("@"))'
    clients=$(node -p "process.argv.slice(1).flatMap((file) => { $all; return $pairs }).join(' ')" "${packages[@]}")
    read -ra clients <<<"$clients"
    # TypeORM's optional peer is another version of mongodb than the tests use.
    npm install --prefix "$node" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error \
        --legacy-peer-deps "${clients[@]}" >/dev/null
    build_sqlite
    generate_prisma_clients
    ln -s ../../../packages/js "$node/node_modules/toa-outbox"
}

# Compiles better-sqlite3 without optimizations, which would take minutes.
build_sqlite() {
    local prefix options=(--jobs max --silent)
    prefix=$(node -p 'path.resolve(process.execPath, "../..")')
    # Otherwise node-gyp downloads the headers.
    [[ ! -f $prefix/include/node/node.h ]] || options+=(--nodedir "$prefix")
    CFLAGS=-O0 CXXFLAGS='-O0 -w' npm run --prefix "$node/node_modules/better-sqlite3" --silent build-release \
        -- "${options[@]}" >/dev/null
}

generate_prisma_clients() {
    local provider
    for provider in postgresql mysql sqlite; do
        sed "s/PROVIDER/$provider/" "$prisma_schema" >"$node/$provider.prisma"
        # Generating does not use the schema engine, but downloads it unless it is given a path.
        PRISMA_SCHEMA_ENGINE_BINARY=$(type -P false) CHECKPOINT_DISABLE=1 \
            "$node/node_modules/.bin/prisma" generate --schema "$node/$provider.prisma" >/dev/null
    done
}

install_python() {
    PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check \
        --target "$python" "${requirements[@]/#/--requirement=}" >&2
    ln -s ../../packages/python/python/toa_outbox "$python"
}

install_into "$node" "$(node --version) $(cat "${packages[@]}" "$prisma_schema")" install_node
install_into "$python" "$(python3 --version) $(cat "${requirements[@]}")" install_python
# ES module and type resolution ignores NODE_PATH, so link the directory next to the package.
[[ -e packages/js/node_modules ]] || ln -sfn "../../$node/node_modules" packages/js/node_modules
