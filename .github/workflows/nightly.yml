# Every stage of .ci/run, for a host with GitHub Actions.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # The stages install Debian's packages, and make namespaces and containers of their own.
    container:
      image: debian:12
      options: --privileged --init
    steps:
      - run: apt-get update && apt-get install --yes curl gcc git make openssl procps python3-dev python3-venv
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the stage upgrade needs the former version
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run all
