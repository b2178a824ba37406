#!/usr/bin/env bash
# Copies examples/frameworks to .servers/frameworks, and installs its libraries and builds it there.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.."

folder=$PWD/.servers/frameworks
# Native modules depend on the runtime version.
contents="$(python3 --version) $(find {.,tests}/examples/frameworks -type f ! -name '*.pyc' -exec cksum {} + | sort | cksum)"
[[ ! -f $folder/contents || $(<"$folder/contents") != "$contents" ]] || exit 0

echo "Installing .servers/frameworks" >&2
rm -rf "$folder"
cp -R examples/frameworks "$folder"
cd "$folder"

PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts \
    --target python --requirement requirements.txt >&2
npm install --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null
go build -C watermill -buildvcs=false
mvn --quiet --batch-mode --file spring/pom.xml package >&2
echo "$contents" >contents
