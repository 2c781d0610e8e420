# This workflow has not run yet: only actionlint has checked it.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The tests install what they need by Debian's package names.
      image: rust:1.95-bookworm
      # They load BPF programs, create namespaces and cgroups, and need an init process that reaps killed daemons.
      options: --privileged --cgroupns=host --init
    steps:
      - uses: actions/checkout@v5
      # Debian has no kubelet, so the programs of Kubernetes come from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run
