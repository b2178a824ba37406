#!/usr/bin/env bash
# Builds the binary for this machine's platform, and packages it into target/packages:
#
#   native/     an archive, an npm package and a wheel, each with the binary
#   portable/   the npm package and the wheel with only the client library
#
# Run by `make packages` and the release workflow. Requires Rust, Node, Python with pip, and for
# librdkafka and OpenSSL, make and Perl. Must work with the Bash 3.2 and BSD utilities of macOS.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.."

# Added to the default features. examples/deploy/Dockerfile has the same list.
features=aws,kafka-vendored,mongodb-cloud-auth,nats,opentelemetry

# The oldest glibc that Rust supports. zig links against it regardless of the host's version.
glibc=2.17
export MACOSX_DEPLOYMENT_TARGET=11.0

# The platform's name in Rust, npm and pip.
case $(uname -sm) in
'Linux x86_64') target=x86_64-unknown-linux-gnu platform=linux-x64 tags=manylinux_2_17_x86_64.manylinux2014_x86_64 ;;
'Linux aarch64') target=aarch64-unknown-linux-gnu platform=linux-arm64 tags=manylinux_2_17_aarch64.manylinux2014_aarch64 ;;
'Darwin x86_64') target=x86_64-apple-darwin platform=darwin-x64 tags=macosx_11_0_x86_64 ;;
'Darwin arm64') target=aarch64-apple-darwin platform=darwin-arm64 tags=macosx_11_0_arm64 ;;
*)
    echo "build.sh: no packages for $(uname -sm); use cargo build --release" >&2
    exit 1
    ;;
esac

# OpenSSL needs these modules, which minimal installations of Perl lack.
if ! command -v make >/dev/null || ! perl -MFindBin -MIPC::Cmd -MTime::Piece -e 1; then
    echo "build.sh: compiling OpenSSL needs make, and Perl with its core modules (Debian: perl; Fedora: perl-core)" >&2
    exit 1
fi

version=$(python3 packages/version.py)
out=$PWD/target/packages
tools=$out/tools work=$out/work native=$out/native portable=$out/portable

pip() {
    PIP_ROOT_USER_ACTION=ignore python3 -m pip --quiet --disable-pip-version-check "$@"
}

wheel() {
    PYTHONPATH=$tools python3 -m wheel "$@" >/dev/null
}

# Usage: npm_pack SOURCE DESTINATION
npm_pack() (
    cd "$1"
    # Trusted publishing rejects a package that does not name the repository that built it.
    if [[ -n ${GITHUB_REPOSITORY-} ]]; then
        npm pkg set repository.type=git "repository.url=git+$GITHUB_SERVER_URL/$GITHUB_REPOSITORY.git"
    fi
    npm pack --silent --pack-destination "$2" >/dev/null
)

name=toa-outbox-$version-$target
files=$work/$name
rm -rf "$work" "$native" "$portable"
mkdir -p "$files" "$native" "$portable"
[[ -d $tools ]] || pip install --target "$tools" wheel==0.48.0 \
    'cargo-zigbuild==0.24.1; sys_platform == "linux"' 'ziglang==0.17.1; sys_platform == "linux"'

if [[ $platform == linux-* ]]; then
    build=(zigbuild --target "$target.$glibc")
    # librdkafka reads only CC and CXX, which cargo-zigbuild does not set. With the host's compiler,
    # it would use functions of a newer glibc, such as thrd_create.
    zig_options="-fno-sanitize=all -target ${target/-unknown/}.$glibc"
    export CC="cargo-zigbuild zig cc -- $zig_options" CXX="cargo-zigbuild zig c++ -- $zig_options"
else
    build=(build --target "$target")
fi

# This also downloads the sources, whose directories the next step lists.
python3 packages/licenses.py "$target" "$features" >"$files/THIRD-PARTY.txt"

# Otherwise librdkafka may compile against the host's headers, such as those of Homebrew's OpenSSL.
export PKG_CONFIG=false

# Keep local paths out of the source locations embedded in the binary.
flags=
for sources in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do flags+="--remap-path-prefix=$sources=crates "; done
PYTHONPATH=$tools PATH=$tools/bin:$PATH CARGO_TARGET_DIR=$PWD/target RUSTFLAGS="$flags--remap-path-prefix=$PWD=" \
    cargo "${build[@]}" --locked --release --features "$features" --bin toa-outbox

install -m 755 "target/$target/release/toa-outbox" "$files"
install -m 644 LICENSE-* "$files"
tar -czf "$native/$name.tar.gz" -C "$work" "$name"

# npm: the binary is a separate package that npm installs only on a matching platform.
cp -R "$files" "$work/npm"
cat >"$work/npm/package.json" <<END
{
  "name": "toa-outbox-$platform",
  "version": "$version",
  "description": "The toa-outbox binary for $platform",
  "license": "MIT OR Apache-2.0",
  "os": ["${platform%-*}"],
  "cpu": ["${platform#*-}"]
}
END
[[ $platform != linux-* ]] || (cd "$work/npm" && npm pkg set 'libc[]=glibc')
echo "The prebuilt binary for \`toa-outbox\`, installed as its optional dependency." >"$work/npm/README.md"
npm_pack "$work/npm" "$native"
cp -RP packages/js "$work/js"
# Not in the checkout's package.json, because `npm ci` fails if a version is not in the registry.
for binary in toa-outbox-{darwin,linux}-{arm64,x64}; do
    (cd "$work/js" && npm pkg set "optionalDependencies.$binary=$version")
done
npm_pack "$work/js" "$portable"

# PyPI: the platform wheel is the pure-Python wheel plus the binary.
pip wheel --no-deps --wheel-dir "$portable" packages/python
wheel unpack --dest "$work" "$portable"/*.whl
unpacked=$work/toa_outbox-$version
scripts=$unpacked/toa_outbox-$version.data/scripts info=$unpacked/toa_outbox-$version.dist-info
mkdir -p "$scripts"
install -m 755 "$files/toa-outbox" "$scripts"
install -m 644 "$files/THIRD-PARTY.txt" "$info/licenses"
awk '/^License-File:/ && !seen++ { print "License-File: THIRD-PARTY.txt" } 1' "$info/METADATA" >"$work/METADATA"
mv "$work/METADATA" "$info"
wheel pack --dest-dir "$native" "$unpacked"
wheel tags --remove --platform-tag "$tags" "$native"/*.whl

du -h "$native"/* "$portable"/*
