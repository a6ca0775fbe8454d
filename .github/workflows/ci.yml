name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # Debian 12, for which the scripts are written, with Git and the usual build tools.
      image: buildpack-deps:bookworm
      # The scenarios create network and mount namespaces, mount a FUSE file system, and use shared and locked memory.
      # They also wait for orphans to disappear, which needs an init process.
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    defaults:
      run:
        shell: bash
    env:
      # In a container job, HOME is not root's home folder.
      CARGO_HOME: /root/.cargo
      RUSTUP_HOME: /root/.rustup
    steps:
      - name: Free disk space for the build by deleting the runner's unused SDKs
        run: |
          find /unused -mindepth 2 -delete
          df -h .

      # The cache is packed with zstd, and a cached Python environment keeps scripts/setup from installing python3-venv.
      - name: Install what the cache needs
        run: |
          apt-get update -q
          DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends python3-venv zstd

      - uses: actions/checkout@v6
        with:
          persist-credentials: false

      - name: Let root use the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"

      # Tools, models and crates. target/ is left out: it is large, and Cargo rebuilds the workspace after every
      # checkout anyway, because the files are new.
      - uses: actions/cache@v5
        with:
          path: |
            .cache
            /root/.cargo/registry/cache
            /root/.cargo/registry/index
          key: >-
            debian-12-${{ runner.arch }}-${{
            hashFiles('Cargo.lock', 'scripts/setup', 'scripts/softroce.d/*', '**/*requirements.txt') }}

      # GitHub sets CI=true, so a skipped test counts as a failure.
      - name: Run the suite
        run: scripts/test
