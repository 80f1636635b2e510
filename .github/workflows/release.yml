name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  packages:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    env:
      MESHCTL_MAINTAINER: ${{ vars.MESHCTL_MAINTAINER }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          run: cargo xtask dist --arch ${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  macos-client:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup target add aarch64-apple-darwin x86_64-apple-darwin
      - run: packaging/macos-client.sh target/dist aarch64 x86_64
      - run: target/aarch64-apple-darwin/release/meshctl-client version
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/dist
          if-no-files-found: error

  publish:
    needs: [packages, macos-client]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          path: built
      - run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          packaging/merge-release.sh "${GITHUB_REF_NAME#v}" "$url" release built/*
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes." release/*
        env:
          GH_TOKEN: ${{ github.token }}
