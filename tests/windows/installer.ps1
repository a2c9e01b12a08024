# Installs holdfast-agent.msi, upgrades it with upgrade.msi (version 99.0.0) and removes it, on a
# disposable Windows machine. Both packages are in the script's directory, which also gets the logs.
#Requires -RunAsAdministrator
$ErrorActionPreference = 'Stop'
$agent = Join-Path $env:ProgramW6432 'Holdfast\holdfast-agent.exe'
$kept = 'C:\ProgramData\holdfast-agent\kept.txt'

function Assert-That($Condition, [string]$What) {
    if (-not $Condition) { throw "FAIL  $What" }
    Write-Host "PASS  $What"
}

function Invoke-Installer([string]$Step, [string]$Action, [string]$Package, [int[]]$Expected = (0, 3010)) {
    $arguments = "$Action `"$PSScriptRoot\$Package`" /qn /l*v `"$PSScriptRoot\$Step.log`""
    $code = (Start-Process msiexec.exe -ArgumentList $arguments -Wait -PassThru).ExitCode
    Assert-That ($code -in $Expected) "${Step}: msiexec exits with $code, which is one of: $Expected"
}

function Get-InstalledVersion {
    $products = Get-ItemProperty 'HKLM:\SOFTWARE\Microsoft\Windows\CurrentVersion\Uninstall\*'
    ($products | Where-Object DisplayName -eq 'Holdfast agent').DisplayVersion -join ', '
}

function Get-AgentService {
    Get-CimInstance Win32_Service -Filter "Name = 'holdfast-agent'"
}

Invoke-Installer install /i holdfast-agent.msi
& $agent --version
Assert-That ($LASTEXITCODE -eq 0) 'Windows resolves all imports of the program'
$service = Get-AgentService
Assert-That ($service.State -eq 'Running' -and $service.DelayedAutoStart) 'the service runs, and has a delayed start'
Assert-That $service.PathName.StartsWith('"') 'the path of the service is quoted'
Set-Content $kept 'This file stands for the undelivered keys.'

Invoke-Installer upgrade /i upgrade.msi
Invoke-Installer downgrade /i holdfast-agent.msi 1603
Assert-That ((Get-InstalledVersion) -eq '99.0.0') 'only the later version is installed'
Assert-That ((Get-AgentService).State -eq 'Running') 'the service runs after the upgrade'

Invoke-Installer remove /x upgrade.msi
Assert-That (-not ((Get-InstalledVersion) -or (Get-AgentService) -or (Test-Path $agent))) 'the service and the program are gone'
Assert-That (Test-Path $kept) 'the state directory has survived the upgrade and the removal'
