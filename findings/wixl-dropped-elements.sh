#!/usr/bin/env bash
# Does an MSI from wixl contain what its source says, if wixl exits with 0? No. `IncludeMaximum="yes"` is ignored, so a rebuilt package of the same version is installed beside
# the first one. An action that runs a program from the Binary table is left out, and its row in the sequence stays.
#
# Seen with wixl 0.101 (Debian 12).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" wixl msitools
cd "$work"
echo program >check.exe
cat >example.wxs <<'WXS'
<Wix xmlns="http://schemas.microsoft.com/wix/2006/wi">
  <Product Id="*" Name="Example" Manufacturer="Example" Language="1033" Version="1.0.0" UpgradeCode="11111111-2222-3333-4444-555555555555">
    <Package InstallerVersion="500" Compressed="yes" />
    <Media Id="1" Cabinet="files.cab" EmbedCab="yes" />
    <Directory Id="TARGETDIR" Name="SourceDir" />
    <Upgrade Id="11111111-2222-3333-4444-555555555555">
      <UpgradeVersion Property="OLDER" Minimum="0.0.0" IncludeMinimum="yes" Maximum="1.0.0" IncludeMaximum="yes" />
    </Upgrade>
    <Binary Id="Program" SourceFile="check.exe" />
    <CustomAction Id="Check" BinaryKey="Program" ExeCommand="now" Execute="immediate" Return="check" />
    <InstallExecuteSequence><Custom Action="Check" Sequence="1450" /></InstallExecuteSequence>
  </Product>
</Wix>
WXS
rows() { within debian bin/msiinfo export example.msi "$1" | tail -n +4; }
expect program "$(within debian bin/wixl --version)" 0.101
status=0
within debian bin/wixl -o example.msi example.wxs 2>/dev/null || status=$?
expect "exit code" "$status" 0
expect "attributes of the upgrade (768 would include the maximum)" "$(rows Upgrade | cut -f5)" 256
expect "actions that are defined" "$(rows CustomAction | wc -l)" 0
expect "rows of the sequence that call the action" "$(rows InstallExecuteSequence | grep -c '^Check')" 1
