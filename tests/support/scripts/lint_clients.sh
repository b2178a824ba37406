#!/usr/bin/env bash
# Lints all Python and JavaScript with Ruff, mypy and ESLint, and reports every failure. Installs them
# into .servers/linters. Run `install.sh clients` first: mypy reads the types of those libraries.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.."

python_linters=(ruff==0.17.8 mypy==2.5.0)
node_linters=(eslint@10.17.0 @eslint/js@10.0.1 globals@17.15.1)
folder=$PWD/.servers/linters

if [[ ! -f .servers/python/contents ]]; then
    echo 'mypy needs the client libraries: run tests/support/scripts/install.sh clients' >&2
    exit 1
fi

# mypy has native modules, which depend on the runtime version.
contents="$(python3 --version) ${python_linters[*]} ${node_linters[*]}"
if [[ ! -f $folder/contents || $(<"$folder/contents") != "$contents" ]]; then
    echo 'Installing .servers/linters' >&2
    rm -rf "$folder"
    mkdir -p "$folder"
    PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check \
        --target "$folder/python" "${python_linters[@]}" >&2
    npm install --prefix "$folder" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error \
        "${node_linters[@]}" >/dev/null
    echo "$contents" >"$folder/contents"
fi

ruff() {
    RUFF_NO_CACHE=true "$folder/python/bin/ruff" "$@"
}

mypy() (
    cd packages/python
    PYTHONPATH=$folder/python:../../.servers/python python3 -m mypy --cache-dir "$folder/mypy-cache"
)

eslint() {
    NODE_PATH=$folder/node_modules "$folder/node_modules/.bin/eslint" --max-warnings 0
}

failed=()
ruff check --quiet || failed+=('ruff check')
ruff format --quiet --check || failed+=('ruff format')
mypy || failed+=(mypy)
eslint || failed+=(eslint)

if [[ ${#failed[@]} != 0 ]]; then
    printf 'Failed: %s\n' "${failed[@]}" >&2
    exit 1
fi
