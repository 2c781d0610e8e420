# This workflow has not run yet: only actionlint has checked it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # The packages need this distribution's C library, or a newer one.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: cargo xtask package
      - run: cargo xtask package --target arm64
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/package

  # A separate job, so that no build script of a dependency sees a token that can write.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - run: sha256sum redirector* > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See redirector/CHANGELOG.md." redirector* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
