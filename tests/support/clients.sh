#!/usr/bin/env bash
# Installs the libraries that the client packages, example writers and test consumers need, and links
# this project's own packages next to them. Called by `install.sh clients`. To use the result, set
# NODE_PATH=.servers/node/node_modules and PYTHONPATH=.servers/python.
set -euo pipefail
# Resolve symlinks, in case `tests` is a link into the project.
cd -P "$(dirname "${BASH_SOURCE[0]}")/../.."

node=.servers/node python=.servers/python
packages=(packages/js/package.json tests/consumers/package.json)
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

# Installs all libraries into one directory. None of them needs install scripts.
install_node() {
    local all='const { dependencies, devDependencies } = require(path.resolve(file))' clients
    local pairs='Object.entries({ ...dependencies, ...devDependencies }).map((pair) => pair.join("@"))'
    clients=$(node -p "process.argv.slice(1).flatMap((file) => { $all; return $pairs }).join(' ')" "${packages[@]}")
    read -ra clients <<<"$clients"
    npm install --prefix "$node" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error \
        "${clients[@]}" >/dev/null
    ln -s ../../../packages/js "$node/node_modules/toa-outbox"
}

install_python() {
    PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check \
        --target "$python" "${requirements[@]/#/--requirement=}" >&2
    ln -s ../../packages/python/python/toa_outbox "$python"
}

install_into "$node" "$(node --version) $(cat "${packages[@]}")" install_node
install_into "$python" "$(python3 --version) $(cat "${requirements[@]}")" install_python
# ES module and type resolution ignores NODE_PATH, so link the directory next to the package.
[[ -e packages/js/node_modules ]] || ln -sfn "../../$node/node_modules" packages/js/node_modules
