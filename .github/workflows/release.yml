# Builds, tries and drafts a release for each tag vVERSION. A maintainer publishes the draft.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The packages need the C library of the system that builds them, so that is the oldest Debian that Muster supports.
    container: rust:bookworm
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      - name: Compare the tag and the repository with Cargo.toml
        run: |
          . packaging/lib.sh
          test "$GITHUB_REF_NAME" = "v$(manifest_value version)" || { echo "the tag is not the version in Cargo.toml"; exit 1; }
          address=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          test "$(manifest_value repository)" = "$address" || { echo "set repository in Cargo.toml to $address"; exit 1; }
      - name: Install the tools, and the compiler that the profile is for
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends attr fakeroot rpm squashfs-tools xz-utils
          compiler=$(basename packaging/profile/*.profdata .profdata)
          rustup toolchain install --profile minimal "$compiler"
          rustup default "$compiler"
          # The files get the time of the commit, and the checkout belongs to another user.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/release dist
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  try:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        form: [package, binary]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: ${{ matrix.runner }}
      - run: sha256sum --check --strict SHA256SUMS
      - name: Install the package
        if: matrix.form == 'package'
        run: sudo apt-get install --yes ./muster_*.deb
      - name: Install the static binary
        if: matrix.form == 'binary'
        run: |
          install -m 0755 "muster-linux-$(uname -m)" muster
          sudo ./muster install
      - name: Make a cluster, and run a checked service in it
        run: |
          muster --version | grep -F "${GITHUB_REF_NAME#v}"
          sudo muster init >/dev/null
          mkdir units
          cat >units/web.service <<'UNIT'
          [Service]
          ExecStart=python3 -m http.server 8080 --directory /usr/share/doc
          DynamicUser=yes

          [X-Muster]
          Heartbeat=yes
          Port=8080
          HealthCheck=http://127.0.0.1:8080/
          UNIT
          sudo muster apply units
          sudo muster heartbeat ls web
          sudo muster status
      - name: Show the logs
        if: failure()
        run: sudo journalctl --no-pager --unit 'muster-*' --unit web.service

  draft:
    needs: try
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: builds
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          # Both builds have the notes, the checksums and the packages without an architecture.
          mkdir files
          for build in builds/*; do cp "$build"/* files/; done
          mv files/NOTES.md files/SHA256SUMS .
          (cd files && sha256sum -- * >../SHA256SUMS)
          options=(--draft --verify-tag --notes-file NOTES.md)
          [[ $GITHUB_REF_NAME != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" files/* SHA256SUMS
