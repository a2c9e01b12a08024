<#
.SYNOPSIS
Installs the agent of Holdfast as a service, or brings it up to date.

.DESCRIPTION
Takes holdfast-agent.exe, agent.toml, node-ca.pem and token from its own directory. It may run at each start of Windows: where nothing is new,
it only sees to it that the service runs. See docs/windows-fleet.md.
#>
#Requires -Version 5.1
#Requires -RunAsAdministrator
$ErrorActionPreference = 'Stop'
Set-StrictMode -Version 3

# Intune starts a PowerShell of 32 bits, for which ProgramFiles is another directory.
$programs = Join-Path $env:ProgramW6432 'Holdfast'
$agent = Join-Path $programs 'holdfast-agent.exe'
$state = 'C:\ProgramData\holdfast-agent'

function Invoke-Agent {
    & $agent @args
    if ($LASTEXITCODE -ne 0) { throw "holdfast-agent $args has ended with $LASTEXITCODE" }
}

# Any user may make a directory in ProgramData, and put files into those of others: this one is shut from its first moment, or refused.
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
    # Its file can be written only once the process is gone, a moment after the service has stopped.
    $process = Get-Process -Id $service.ProcessId
    Stop-Service holdfast-agent
    if (-not $process.WaitForExit(30000)) { throw 'the agent has not ended' }
}
foreach ($name in $new) { Copy-Item -LiteralPath (Join-Path $PSScriptRoot $name) $places[$name] -Force }
Invoke-Agent config check
if (-not $service) { Invoke-Agent service install }
Start-Service holdfast-agent
