<#
.SYNOPSIS
Tests the Holdfast agent with this machine's BitLocker on a separate virtual disk, in ten minutes.

.DESCRIPTION
Reads holdfast-agent.msi and holdfast-setup.toml from the script's directory. Each check prints
PASS, FAIL or SKIP, and the exit code is 1 if any check fails. One check prompts for a key from the
help desk. The script requires Windows PowerShell, because PowerShell 7 lacks its ACL functions.

Other volumes are inspected but not changed. The disk, the package and all files are removed at the
end. A device named COMPUTER-trial remains on the servers, with the keys of the virtual disk. See
"Run the trial first" in the manual.
#>
#Requires -Version 5.1
#Requires -PSEdition Desktop
#Requires -RunAsAdministrator
#Requires -Modules BitLocker, Storage
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
# The BitLocker cmdlets print new recovery passwords in warnings.
$WarningPreference = 'SilentlyContinue'

$work = Join-Path $env:ProgramData "holdfast-trial-$([guid]::NewGuid())"
$package = Join-Path $PSScriptRoot 'holdfast-agent.msi'
$agent = Join-Path $env:ProgramW6432 'Holdfast\holdfast-agent.exe'
$state = 'C:\ProgramData\holdfast-agent'
$config = Join-Path $state 'agent.toml'
$started = Get-Date
$image = Join-Path $work 'disk.vhdx'
$masters = 'S-1-5-18', 'S-1-5-32-544'
# State shared between the checks. Plain and Encrypted are the drive letters of the two volumes.
$trial = @{ Failed = 0; Plain = $null; Encrypted = $null; Theirs = @(); Passwords = @() }

# Runs one check and prints its result. A failed -Needed check aborts the trial, because the
# remaining checks would be meaningless.
function Test-Line([string]$What, [scriptblock]$Test, [switch]$Needed) {
    try {
        $null = & $Test
        Write-Host "PASS  $What"
    } catch {
        $trial.Failed++
        Write-Host "FAIL  ${What}: $($_.Exception.Message)"
        if ($Needed) { throw [OperationCanceledException]::new() }
    }
}

function Assert-That($Condition, [string]$Otherwise) {
    if (-not $Condition) { throw $Otherwise }
}

function Wait-Until([string]$What, [scriptblock]$Condition) {
    $clock = [Diagnostics.Stopwatch]::StartNew()
    while (-not (& $Condition)) {
        Assert-That ($clock.Elapsed.TotalSeconds -lt 150) "timed out waiting until $What"
        Start-Sleep -Seconds 1
    }
}

# Runs the agent and returns its parsed output. Exit code 7 means "unfinished" and is no failure.
function Invoke-Agent {
    # Otherwise PowerShell 5.1 treats the first line on standard error as a failure.
    $ErrorActionPreference = 'Continue'
    $lines = @(& $agent --output json @args 2>&1)
    if ($LASTEXITCODE -notin 0, 7) { throw "holdfast-agent $args exited with code ${LASTEXITCODE}: $lines" }
    ($lines | Where-Object { $_ -is [string] }) -join "`n" | ConvertFrom-Json
}

function Invoke-Installer([string]$Action) {
    $code = (Start-Process msiexec.exe -ArgumentList $Action, "`"$package`"", '/qn' -Wait -PassThru).ExitCode
    Assert-That ($code -in 0, 3010) "msiexec $Action exited with code $code"
}

function Get-VolumeStatus([string]$Drive) {
    (Invoke-Agent status).volumes | Where-Object { $_.path -eq $Drive }
}

function Get-RecoveryPassword([string]$Drive) {
    (Get-BitLockerVolume -MountPoint $Drive).KeyProtector | Where-Object { $_.KeyProtectorType -eq 'RecoveryPassword' }
}

# Waits until the agent has protected a volume, and returns the key protector that Windows reports.
function Wait-Protected([string]$Drive) {
    try {
        Wait-Until "$Drive is protected" { (Get-VolumeStatus $Drive).finished }
    } catch {
        throw "$($_.Exception.Message); the agent reports: $((Get-VolumeStatus $Drive).summary)"
    }
    $volume = Get-BitLockerVolume -MountPoint $Drive
    Assert-That ($volume.VolumeStatus -eq 'FullyEncrypted' -and $volume.ProtectionStatus -eq 'On') "Windows reports $($volume.VolumeStatus), protection $($volume.ProtectionStatus)"
    $id = "{$((Get-VolumeStatus $Drive).key_id)}"
    $own = @(Get-RecoveryPassword $Drive | Where-Object { $_.KeyProtectorId -notin $trial.Theirs })
    Assert-That ($own.Count -eq 1 -and $own[0].KeyProtectorId -eq $id) "the agent names the key $id, and Windows has: $($own.KeyProtectorId)"
    $trial.Passwords += $own[0].RecoveryPassword
    $own[0]
}

function Assert-Shut($Access) {
    $allowed = @($Access.GetAccessRules($true, $true, [Security.Principal.SecurityIdentifier]) | ForEach-Object { $_.IdentityReference.Value })
    Assert-That ($allowed -and -not ($allowed | Where-Object { $_ -notin $masters })) "its access list names: $allowed"
}

function Get-AgentService {
    Get-CimInstance Win32_Service -Filter "Name = 'holdfast-agent'"
}

# Lists all volumes outside the trial, with their key protectors.
function Get-OtherDrive {
    Get-BitLockerVolume | Where-Object { $_.MountPoint -notin $trial.Plain, $trial.Encrypted } | Sort-Object MountPoint | ForEach-Object {
        "$($_.MountPoint) $($_.ProtectionStatus) $($_.EncryptionMethod) $($_.KeyProtector.KeyProtectorId | Sort-Object)"
    }
}

function Add-Volume($Disk) {
    $partition = New-Partition -DiskNumber $Disk.Number -Size 200MB
    $null = Format-Volume -Partition $partition -FileSystem NTFS -NewFileSystemLabel 'Holdfast trial' -Confirm:$false
    Add-PartitionAccessPath -DiskNumber $Disk.Number -PartitionNumber $partition.PartitionNumber -AssignDriveLetter
    $letter = (Get-Partition -DiskNumber $Disk.Number -PartitionNumber $partition.PartitionNumber).DriveLetter
    Assert-That ("$letter" -match '^[A-Z]$') 'a volume has got no drive letter'
    "${letter}:"
}

function Test-Preparation {
    Test-Line -Needed 'the package installs, and its service waits for a configuration' {
        $access = New-Object Security.AccessControl.DirectorySecurity
        $access.SetSecurityDescriptorSddlForm('O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)')
        [IO.Directory]::CreateDirectory($work, $access)
        Invoke-Installer /i
        Assert-That ((Get-AgentService).State -eq 'Running') 'the service does not run'
        Assert-That (Get-Item $agent).VersionInfo.FileVersion 'the program has no version'
    }
    Test-Line -Needed 'a thin virtual disk is created, with a plain volume and one that has a password and two recovery passwords' {
        # An expandable disk is thinly provisioned, so BitLocker encrypts only its used space.
        $orders = Join-Path $work 'diskpart.txt'
        Set-Content -Path $orders -Encoding Ascii -Value "create vdisk file=`"$image`" maximum=512 type=expandable"
        $said = diskpart.exe /s $orders
        Assert-That ($LASTEXITCODE -eq 0) "diskpart reports: $said"
        Mount-DiskImage -ImagePath $image
        $disk = @(Get-DiskImage -ImagePath $image | Get-Disk)
        Assert-That ($disk.Count -eq 1 -and $disk[0].PartitionStyle -eq 'RAW' -and $disk[0].Size -eq 512MB) 'the disk that Windows names is not the new one'
        Initialize-Disk -Number $disk[0].Number -PartitionStyle GPT
        $trial.Plain = Add-Volume $disk[0]
        $trial.Encrypted = Add-Volume $disk[0]
        $password = ConvertTo-SecureString "Aa1!$([guid]::NewGuid())" -AsPlainText -Force
        1, 2 | ForEach-Object { Add-BitLockerKeyProtector -MountPoint $trial.Encrypted -RecoveryPasswordProtector -WarningAction SilentlyContinue }
        Enable-BitLocker -MountPoint $trial.Encrypted -UsedSpaceOnly -PasswordProtector -Password $password
        Wait-Until 'Windows has encrypted it' { (Get-BitLockerVolume -MountPoint $trial.Encrypted).ProtectionStatus -eq 'On' }
        $trial.Theirs = @((Get-BitLockerVolume -MountPoint $trial.Encrypted).KeyProtector.KeyProtectorId)
    }
}

function Test-Service {
    Test-Line -Needed 'the agent enrols, as a device of its own' {
        Set-Content -Path $config -Encoding Ascii -Value @(
            "firmware_uuid = '$([guid]::NewGuid())'"
            "host_name = '$env:COMPUTERNAME-trial'"
            # Otherwise the agent would protect the real volumes of this machine.
            'manage_system_volumes = false'
            'report.jitter_s = 0'
        )
        Invoke-Agent enrol (Join-Path $PSScriptRoot 'holdfast-setup.toml')
        Wait-Until 'the service answers' { try { (Invoke-Agent status).running } catch { $false } }
    }
    # These options run a second agent that has no certificate.
    $separate = '--config', (Join-Path $work 'separate.toml'), '--socket', '\\.\pipe\holdfast-trial'
    Test-Line 'the agent knows this machine by the UUID of its firmware' {
        Get-Content $config | Where-Object { $_ -notmatch '^(firmware_uuid|token_file)' } | Set-Content $separate[1] -Encoding Ascii
        $device = (Get-Content (Join-Path $state 'device.json') -Raw | Select-String '"firmware":\s*"([^"]*)').Matches.Groups[1].Value
        $firmware = (Get-CimInstance Win32_ComputerSystemProduct).UUID
        Assert-That ($device -eq $firmware) "the agent reports $device, and Windows $firmware"
    }
    Test-Line 'it refuses a directory that belongs to users' {
        $foreign = (New-Item -ItemType Directory (Join-Path $work 'foreign')).FullName
        icacls.exe $foreign /setowner '*S-1-5-32-545'
        Assert-That ($LASTEXITCODE -eq 0) "icacls exited with code $LASTEXITCODE"
        $said = try { Invoke-Agent verify-keys @separate --state-dir $foreign; 'nothing' } catch { $_.Exception.Message }
        Assert-That ("$said" -match 'belongs to S-1-5-32-545') "the agent reports: $said"
    }
    Test-Line 'it refuses a directory that was open to users and contains a file of theirs' {
        $planted = (New-Item -ItemType File -Force (Join-Path $work 'open\agent.toml')).FullName
        icacls.exe $planted /setowner '*S-1-5-32-545'
        Assert-That ($LASTEXITCODE -eq 0) "icacls exited with code $LASTEXITCODE"
        foreach ($attempt in 1, 2) {
            $said = try { Invoke-Agent verify-keys @separate --state-dir (Split-Path $planted); 'nothing' } catch { $_.Exception.Message }
            Assert-That ("$said" -match 'agent.toml belongs to S-1-5-32-545') "in attempt $attempt, the agent reports: $said"
        }
    }
    Test-Line 'the service runs as the system, and starts some time after Windows' {
        $service = Get-AgentService
        Assert-That ($service.StartName -eq 'LocalSystem' -and $service.StartMode -eq 'Auto' -and $service.DelayedAutoStart) "$($service.StartName), $($service.StartMode), delayed: $($service.DelayedAutoStart)"
    }
    Test-Line 'only the system and administrators may use its directory' {
        $access = Get-Acl $state
        Assert-That $access.AreAccessRulesProtected 'it inherits from the directory above'
        Assert-Shut $access
    }
    Test-Line 'only they may use its pipe' {
        $pipe = New-Object IO.Pipes.NamedPipeClientStream '.', 'ProtectedPrefix\Administrators\holdfast-agent'
        try {
            $pipe.Connect(5000)
            Assert-Shut $pipe.GetAccessControl()
        } finally { $pipe.Dispose() }
    }
}

function Test-Volume {
    $drive = $trial.Encrypted
    $encrypts = 'the plain volume is encrypted, and unlocked automatically'
    if ((Get-BitLockerVolume -MountPoint $env:SystemDrive).ProtectionStatus -eq 'On') {
        Test-Line $encrypts {
            Invoke-Agent protect $trial.Plain
            Wait-Protected $trial.Plain
            Assert-That (Get-BitLockerVolume -MountPoint $trial.Plain).AutoUnlockEnabled 'Windows does not unlock it automatically'
        }
    } else {
        Write-Host "SKIP  ${encrypts}: that needs BitLocker on $env:SystemDrive"
    }
    Test-Line -Needed 'the encrypted volume gets one recovery password more, and keeps all that it had' {
        Invoke-Agent protect $drive
        $trial.Key = Wait-Protected $drive
        $all = @((Get-BitLockerVolume -MountPoint $drive).KeyProtector.KeyProtectorId)
        Assert-That ($all.Count -eq $trial.Theirs.Count + 1 -and -not ($trial.Theirs | Where-Object { $_ -notin $all })) "it had $($trial.Theirs), and has $all"
    }
    Test-Line 'suspended protection is reported' {
        Suspend-BitLocker -MountPoint $drive
        try {
            $said = (Invoke-Agent report).volumes | Where-Object { $_.path -eq $drive }
            Assert-That ($said.summary -match 'suspended') "the agent reports: $($said.summary)"
        } finally { Resume-BitLocker -MountPoint $drive }
    }
    Test-Line 'a locked volume stays protected, by the same key' {
        Lock-BitLocker -MountPoint $drive -ForceDismount
        $said = (Invoke-Agent verify-keys).volumes | Where-Object { $_.path -eq $drive }
        Assert-That ($said.finished -and "{$($said.key_id)}" -eq $trial.Key.KeyProtectorId) "the agent reports: $($said.summary)"
    }
    Test-Line -Needed 'the key from the help desk unlocks it' {
        Assert-That ((Get-BitLockerVolume -MountPoint $drive).LockStatus -eq 'Locked') 'it is not locked'
        $typed = Read-Host -AsSecureString "      Have the help desk disclose the key $($trial.Key.KeyProtectorId.Substring(1, 8)), and type or paste it"
        # Compare first, because a Windows error message might echo the input.
        $digits = [Net.NetworkCredential]::new('', $typed).Password -replace '\D'
        Assert-That ($digits -eq ($trial.Key.RecoveryPassword -replace '\D')) 'that is not the recovery password of the volume'
        Unlock-BitLocker -MountPoint $drive -RecoveryPassword $trial.Key.RecoveryPassword
    }
    Test-Line 'the disclosed key is replaced, and gone from the volume' {
        Invoke-Agent report
        Assert-That ((Wait-Protected $drive).KeyProtectorId -ne $trial.Key.KeyProtectorId) 'it has the same key as before'
    }
}

function Test-End {
    Test-Line 'the Event Log shows the escrow and the rotation, with their texts' {
        foreach ($id in 29, 30) {
            $entry = Get-WinEvent -FilterHashtable @{ LogName = 'Application'; ProviderName = 'Holdfast'; Id = $id; StartTime = $started } -MaxEvents 1
            Assert-That ($entry.Message -match '^the recovery key') "event $id has the text: $($entry.Message)"
        }
    }
    Test-Line 'Windows starts the service again after it was killed (a minute)' {
        $killed = (Get-AgentService).ProcessId
        Assert-That $killed 'it does not run'
        Stop-Process -Id $killed -Force
        Wait-Until 'it runs again' { (Get-AgentService).ProcessId -notin 0, $killed -and (Invoke-Agent status).running }
        Invoke-Agent verify-keys
        Wait-Protected $trial.Encrypted
    }
    Test-Line 'the service stops on request; its log records the stop and contains no key' {
        Stop-Service holdfast-agent
        $log = (Get-ChildItem (Join-Path $state 'log') | Get-Content) -join "`n"
        Assert-That ($log -match 'stopping') 'the log does not record the stop'
        Assert-That (-not ($trial.Passwords | Where-Object { $log.Contains($_) })) 'a recovery password is in the log'
    }
}

function Remove-Trial {
    Test-Line 'the package is removed' {
        if (Get-AgentService) { Invoke-Installer /x }
        Wait-Until 'it is gone' { -not (Get-AgentService) -and -not (Get-Process | Where-Object { $_.Path -eq $agent }) }
    }
    # Otherwise Windows keeps the auto-unlock key in the registry.
    Test-Line 'the auto-unlock key of the virtual disk is removed' {
        if ($trial.Plain -and (Get-BitLockerVolume -MountPoint $trial.Plain).AutoUnlockEnabled) { Disable-BitLockerAutoUnlock -MountPoint $trial.Plain }
    }
    Test-Line "the virtual disk, $work and $state are removed" {
        if (Test-Path $image) { Dismount-DiskImage -ImagePath $image }
        $work, $state | Where-Object { Test-Path $_ } | Remove-Item -Recurse -Force
    }
}

# The settings of another agent could cause other volumes to be managed, and its state directory
# would be deleted at the end.
foreach ($path in $state, $agent, 'HKLM:\SOFTWARE\Policies\Holdfast\Agent', 'Env:HOLDFAST_AGENT_*') {
    if (Test-Path $path) { throw "$path exists: use a machine that has never had the agent or its settings" }
}
$before = Get-OtherDrive
try {
    Test-Preparation
    Test-Service
    Test-Volume
    Test-End
} catch [OperationCanceledException] {
    Write-Host 'SKIP  all that needs this'
} finally {
    # Print the log now, because it is deleted with the directory.
    $logs = Join-Path $state 'log'
    try {
        if ($trial.Failed -and (Test-Path $logs)) { Get-ChildItem $logs | Get-Content -Tail 30 | Write-Host }
    } finally { Remove-Trial }
}
Test-Line 'all other drives are as they were' {
    $after = Get-OtherDrive
    Assert-That ("$after" -eq "$before") "before: $before; now: $after"
}
if ($trial.Failed) {
    Write-Host "FAILED: $($trial.Failed) of these lines"
    exit 1
}
Write-Host 'PASSED'
exit 0
