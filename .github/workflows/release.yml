# A tag builds, tests and publishes a release. A manual run only builds and tests. See RELEASING.md.
name: Release

on:
  push:
    tags: ['v[0-9]*']
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash # adds pipefail

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.names.outputs.version }}
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches every version
        id: names
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
        run: |
          version=$(python3 packages/version.py ${TAG:+"$TAG"})
          echo "version=$version" >>"$GITHUB_OUTPUT"
          echo "registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_OUTPUT"

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  build-packages:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux-x64, runner: ubuntu-24.04 }
          - { platform: linux-arm64, runner: ubuntu-24.04-arm }
          - { platform: darwin-x64, runner: macos-15-intel }
          - { platform: darwin-arm64, runner: macos-15 }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: '3.13'
      - uses: actions/setup-node@v6
        with:
          node-version: 24
          package-manager-cache: false
      - run: packages/build.sh
      - run: packages/check.sh
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.platform }}
          path: target/packages/native
          if-no-files-found: error
      - if: matrix.platform == 'linux-x64'
        uses: actions/upload-artifact@v6
        with:
          name: packages-portable
          path: target/packages/portable
          if-no-files-found: error

  build-image:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: |
          docker build --file examples/deploy/Dockerfile --tag "toa-outbox:$ARCH" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          docker run --rm "toa-outbox:$ARCH" --version
          docker save --output "$ARCH.tar" "toa-outbox:$ARCH"
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.arch }}
          path: ${{ matrix.arch }}.tar
          if-no-files-found: error

  build-crate:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo publish --dry-run --locked --workspace

  # Every publishing job depends on this one, so nothing is published unless everything passed.
  ready:
    if: github.event_name == 'push'
    needs: [ci, build-packages, build-image, build-crate]
    runs-on: ubuntu-24.04
    permissions: {}
    steps:
      - run: echo "Publishing $GITHUB_REF_NAME"

  publish-crate:
    needs: [version, ready]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: read
      id-token: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: auth
        uses: rust-lang/crates-io-auth-action@v1
      # build-crate has verified the packages, so no build script runs with the token.
      - env:
          CARGO_REGISTRY_TOKEN: ${{ steps.auth.outputs.token }}
        run: |
          for crate in toa-outbox-{core,mongodb,sql,sinks,relay} toa-outbox; do
            # Inside the workspace, `cargo info` would find the local package.
            (cd / && cargo info --registry crates-io "$crate@$VERSION") ||
              cargo publish --no-verify --locked --package "$crate"
          done

  publish-pypi:
    needs: ready
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with: { pattern: packages-*, merge-multiple: true }
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  publish-npm:
    needs: [version, ready]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v7
        with: { pattern: packages-*, merge-multiple: true }
      # Trusted publishing needs npm 11.5.1 or later.
      - uses: actions/setup-node@v6
        with:
          node-version: 24
          package-manager-cache: false
      # The main package goes last, because it depends on the others.
      - run: |
          for name in toa-outbox-{linux,darwin}-{x64,arm64} toa-outbox; do
            if [[ -z $(npm view "$name@$VERSION" version 2>/dev/null) ]]; then
              npm publish "./$name-$VERSION.tgz"
            fi
          done

  publish-image:
    needs: [version, ready]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: read
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      REGISTRY: ${{ needs.version.outputs.registry }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with: { pattern: image-*, merge-multiple: true }
      - name: Log in
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
      - name: Push the multi-architecture image
        run: |
          image=$REGISTRY/toa-outbox
          for arch in amd64 arm64; do
            docker load --input "$arch.tar"
            docker tag "toa-outbox:$arch" "$image:$VERSION-$arch"
            docker push "$image:$VERSION-$arch"
          done
          docker buildx imagetools create --tag "$image:$VERSION" --tag "$image:latest" \
            "$image:$VERSION"-{amd64,arm64}
      - name: Push the chart, with that image as its default
        run: |
          sed -i "s|^  repository: ''|  repository: $REGISTRY/toa-outbox|" examples/deploy/helm/values.yaml
          helm package examples/deploy/helm
          helm push "toa-outbox-$VERSION.tgz" "oci://$REGISTRY/charts"

  publish-github:
    needs: [version, publish-crate, publish-pypi, publish-npm, publish-image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with: { pattern: packages-*, merge-multiple: true }
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum -- *.tar.gz >SHA256SUMS
          awk '/^## / { found = $2 == ENVIRON["VERSION"]; next } found' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md ./*.tar.gz SHA256SUMS
