# Builds the MSI on Linux, and tests it on real Windows.
# THIS WORKFLOW HAS NEVER RUN. Only actionlint has checked it.
name: Windows

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      runner:
        description: Label of a disposable Windows runner with BitLocker, for the trial
        required: true
        default: windows-2025

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends rustc-web rust-web-src gcc-mingw-w64-x86-64 \
            wixl msitools python3-olefile
          git config --global --add safe.directory "$PWD"
      - name: Build the MSI, and the same files as a later version
        run: |
          cargo fetch --locked
          deploy/windows/package
          mkdir out
          deploy/windows/msi target/windows/files 99.0.0 out/upgrade.msi
          cp target/windows/holdfast-agent.msi deploy/windows/trial.ps1 tests/windows/installer.ps1 out
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: out

  installer:
    needs: build
    runs-on: windows-2025
    timeout-minutes: 20
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: package
      - name: Install, upgrade and remove the package
        shell: powershell
        run: .\installer.ps1
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: installer-logs
          path: "*.log"

  trial:
    if: github.event_name == 'workflow_dispatch'
    needs: build
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 40
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: package
      - name: Run the trial, with the agent if there is a set-up file of reachable test servers
        shell: powershell
        env:
          SETUP_FILE: ${{ secrets.HOLDFAST_TRIAL_SETUP_FILE }}
        run: |
          Set-Content holdfast-setup.toml "$env:SETUP_FILE" -Encoding Ascii
          try { .\trial.ps1 -Disposable -WithoutAgent:(-not $env:SETUP_FILE) }
          finally { Remove-Item holdfast-setup.toml }
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: trial-answers
          path: trial-answers.json
