<#
.SYNOPSIS
Installs or updates the Holdfast agent service.

.DESCRIPTION
Reads holdfast-agent.exe, agent.toml, node-ca.pem and token from the script's directory. The script
can run at every Windows startup: if no file has changed, it only ensures that the service is
running. See docs/install/windows-fleet.md.
#>
#Requires -Version 5.1
#Requires -RunAsAdministrator
$ErrorActionPreference = 'Stop'
Set-StrictMode -Version 3

# Intune starts a 32-bit PowerShell, in which ProgramFiles is a different directory.
$programs = Join-Path $env:ProgramW6432 'Holdfast'
$agent = Join-Path $programs 'holdfast-agent.exe'
$state = 'C:\ProgramData\holdfast-agent'

function Invoke-Agent {
    & $agent @args
    if ($LASTEXITCODE -ne 0) { throw "holdfast-agent $args exited with code $LASTEXITCODE" }
}

# Any user can create a directory in ProgramData and add files to other users' directories there.
# Create this directory with a restrictive ACL, and reject an existing one that lacks it.
$access = New-Object Security.AccessControl.DirectorySecurity
$access.SetSecurityDescriptorSddlForm('O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)')
$directory = [IO.Directory]::CreateDirectory($state, $access)
$found = $directory.GetAccessControl()
$isShut = $found.AreAccessRulesProtected -and $found.GetOwner([Security.Principal.SecurityIdentifier]).Value -in 'S-1-5-18', 'S-1-5-32-544'
if (-not $isShut -or $directory.Attributes.HasFlag([IO.FileAttributes]::ReparsePoint)) {
    throw "$state was there before, and users could have put anything into it: check it, then remove it"
}
$null = New-Item -ItemType Directory -Force $programs

$places = @{ 'holdfast-agent.exe' = $programs; 'agent.toml' = $state; 'node-ca.pem' = $state; 'token' = $state }
$new = @(foreach ($name in $places.Keys) {
        $wanted = (Get-FileHash -LiteralPath (Join-Path $PSScriptRoot $name)).Hash
        $there = Join-Path $places[$name] $name
        if (-not (Test-Path $there) -or (Get-FileHash $there).Hash -ne $wanted) { $name }
    })

$service = Get-CimInstance Win32_Service -Filter "Name = 'holdfast-agent'"
if ($new -and $service -and $service.ProcessId) {
    # The executable can be overwritten only after the process has exited, which is shortly after
    # the service has stopped.
    $process = Get-Process -Id $service.ProcessId
    Stop-Service holdfast-agent
    if (-not $process.WaitForExit(30000)) { throw 'the agent has not ended' }
}
foreach ($name in $new) { Copy-Item -LiteralPath (Join-Path $PSScriptRoot $name) $places[$name] -Force }
Invoke-Agent config check
if (-not $service) { Invoke-Agent service install }
Start-Service holdfast-agent
