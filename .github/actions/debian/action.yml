name: Debian
description: Prepares a hosted Ubuntu runner for .ci/debian, and creates the Debian system

runs:
  using: composite
  steps:
    # Only 14 GB are guaranteed to be free, which a build and the tests' tools can exceed.
    - name: Free disk space
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet
    # Warnings are errors in CI, and each version of Rust adds some.
    - name: Install the oldest supported Rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
    - name: Install micromamba
      shell: bash
      run: |
        "$CONDA/bin/conda" create --quiet --yes --prefix "$RUNNER_TEMP/micromamba" \
          --override-channels --channel conda-forge micromamba=2.9.0
        sudo install "$RUNNER_TEMP/micromamba/bin/micromamba" /usr/local/bin/
    - name: Create the Debian system
      shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install -y debootstrap debian-archive-keyring
        .ci/debian cargo fetch --locked
