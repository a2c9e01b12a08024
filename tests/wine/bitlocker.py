"""A fake of the WMI class Win32_EncryptableVolume, based on Microsoft's method documentation.

relay.c forwards the requests. Nothing is encrypted.
"""

import re
import secrets
import socketserver
import threading
import traceback
import uuid
from dataclasses import dataclass, field

# Value types (CIMTYPE).
TEXT, FLAG, SHORT, NUMBER, TEXTS, BYTES = 8, 11, 18, 19, 0x2008, 0x2011
# KeyProtectorType
TPM, EXTERNAL_KEY, PASSWORD, TPM_AND_PIN, PASSPHRASE = 1, 2, 3, 4, 8
# ConversionStatus
PLAIN, ENCRYPTED, ENCRYPTING, PAUSED = 0, 1, 2, 4

CODES = {
    "ERROR_NOT_SUPPORTED": 0x32,
    "E_INVALIDARG": 0x80070057,
    "ERROR_NO_SUCH_DOMAIN": 0x8007054B,
    "TBS_E_TPM_NOT_FOUND": 0x8028400F,
    "FVE_E_LOCKED_VOLUME": 0x80310000,
    "FVE_E_SECURE_KEY_REQUIRED": 0x80310007,
    "FVE_E_NOT_ACTIVATED": 0x80310008,
    "FVE_E_NOT_DATA_VOLUME": 0x80310019,
    "FVE_E_KEY_REQUIRED": 0x8031001D,
    "FVE_E_VOLUME_BOUND_ALREADY": 0x8031001F,
    "FVE_E_OS_NOT_PROTECTED": 0x80310020,
    "FVE_E_FOREIGN_VOLUME": 0x80310023,
    "FVE_E_CANNOT_ENCRYPT_NO_KEY": 0x8031002E,
    "FVE_E_PROTECTOR_EXISTS": 0x80310031,
    "FVE_E_INVALID_PASSWORD_FORMAT": 0x80310035,
    "FVE_E_POLICY_RECOVERY_KEY_NOT_ALLOWED": 0x8031005E,
    "FVE_E_POLICY_STARTUP_PIN_NOT_ALLOWED": 0x80310060,
    "FVE_E_POLICY_STARTUP_PIN_REQUIRED": 0x80310061,
    "FVE_E_POLICY_INVALID_PIN_LENGTH": 0x80310068,
    "FVE_E_FULL_ENCRYPTION_NOT_ALLOWED_ON_TP_STORAGE": 0x803100A5,
}

# The parameters of each implemented method.
TAKES = {}


class Refused(Exception):
    """A non-zero return value, identified by its name."""


def require(condition, otherwise):
    if not condition:
        raise Refused(otherwise)


def method(**takes):
    def declare(function):
        TAKES[function.__name__] = takes
        return function

    return declare


def new_password():
    return "-".join(f"{secrets.randbelow(65536) * 11:06}" for _ in range(8))


def is_password(text):
    digits = re.sub("[ -]", "", text)
    groups = re.findall(r"\d{6}", digits)
    return (
        len(digits) == 48
        and len(groups) == 8
        and all(int(group) % 11 == 0 and int(group) < 11 * 65536 for group in groups)
    )


@dataclass
class Protector:
    kind: int
    name: str = ""
    password: str = field(default="", repr=False)
    id: str = field(default_factory=lambda: f"{{{uuid.uuid4()}}}".upper())

    @property
    def digits(self):
        """Returns the part of the id that the recovery screen shows."""
        return self.id[1:9]


class Drive:
    """An instance of the WMI class. It is a data volume if `system` refers to the OS volume."""

    def __init__(self, letter, policy, system=None, removable=False):
        # `policy` holds the values of BitLocker's Group Policy that the test has set.
        self.letter, self.policy, self.system, self.removable = letter, policy, system, removable
        self.method, self.flags, self.thin = 6, None, False
        # The bus type 17 is NVMe.
        self.has_tpm, self.bus = True, 17
        self.device = f"\\\\?\\Volume{{{uuid.uuid4()}}}\\"
        self.conversion, self.protectors = PLAIN, []
        self.locked, self.clear_key, self.suspend_count, self.auto_unlock = False, False, 0, None

    @property
    def path(self):
        quoted = self.device.replace("\\", "\\\\")
        return f'\\\\PC\\ROOT\\CIMV2\\Security\\MicrosoftVolumeEncryption:Win32_EncryptableVolume.DeviceID="{quoted}"'

    @property
    def is_protected(self):
        return self.conversion == ENCRYPTED and not self.clear_key

    def encrypted_with(self, *kinds):
        """Marks the volume as encrypted before the agent was installed."""
        self.conversion = ENCRYPTED
        self.protectors = [Protector(kind, password=new_password() if kind == PASSWORD else "") for kind in kinds]
        return list(self.protectors)

    def of_kind(self, kind):
        return [protector for protector in self.protectors if protector.kind == kind]

    def _open(self):
        require(not self.locked, "FVE_E_LOCKED_VOLUME")

    def _active(self):
        require(self.protectors or self.conversion != PLAIN, "FVE_E_NOT_ACTIVATED")

    def _find(self, wanted, *kinds):
        self._active()
        found = [one for one in self.protectors if one.id == wanted and (not kinds or one.kind in kinds)]
        require(found, "E_INVALIDARG")
        return found[0]

    def _add(self, protector):
        self._open()
        self.protectors.append(protector)
        return {"VolumeKeyProtectorID": protector.id}

    @method()
    def GetLockStatus(self):
        return {"LockStatus": int(self.locked)}

    @method()
    def GetProtectionStatus(self):
        return {"ProtectionStatus": 2 if self.locked else int(self.is_protected)}

    @method(PrecisionFactor=NUMBER)
    def GetConversionStatus(self):
        self._open()
        return {
            "ConversionStatus": self.conversion,
            "EncryptionPercentage": {PLAIN: 0, ENCRYPTING: 50, PAUSED: 50, ENCRYPTED: 100}[self.conversion],
        }

    @method()
    def GetEncryptionMethod(self):
        return {"EncryptionMethod": 0xFFFFFFFF if self.locked else 0 if self.conversion == PLAIN else self.method}

    @method()
    def GetSuspendCount(self):
        require(self.clear_key and not self.system and self.suspend_count is not None, "ERROR_NOT_SUPPORTED")
        return {"SuspendCount": self.suspend_count}

    @method(KeyProtectorType=NUMBER)
    def GetKeyProtectors(self):
        self._active()
        return {"VolumeKeyProtectorID": [protector.id for protector in self.protectors]}

    @method(VolumeKeyProtectorID=TEXT)
    def GetKeyProtectorType(self, VolumeKeyProtectorID):
        return {"KeyProtectorType": self._find(VolumeKeyProtectorID).kind}

    @method(VolumeKeyProtectorID=TEXT)
    def GetKeyProtectorFriendlyName(self, VolumeKeyProtectorID):
        return {"FriendlyName": self._find(VolumeKeyProtectorID).name or None}

    @method(VolumeKeyProtectorID=TEXT)
    def GetKeyProtectorNumericalPassword(self, VolumeKeyProtectorID):
        self._open()
        return {"NumericalPassword": self._find(VolumeKeyProtectorID, PASSWORD).password}

    @method(VolumeKeyProtectorID=TEXT)
    def GetKeyPackage(self, VolumeKeyProtectorID):
        self._open()
        self._find(VolumeKeyProtectorID, PASSWORD, EXTERNAL_KEY)
        return {"KeyPackage": bytes(range(256))}

    @method(NumericalPassword=TEXT)
    def IsNumericalPasswordValid(self, NumericalPassword):
        return {"IsNumericalPasswordValid": is_password(NumericalPassword)}

    @method(FriendlyName=TEXT, NumericalPassword=TEXT)
    def ProtectKeyWithNumericalPassword(self, FriendlyName, NumericalPassword):
        require(is_password(NumericalPassword), "FVE_E_INVALID_PASSWORD_FORMAT")
        return self._add(Protector(PASSWORD, FriendlyName, NumericalPassword))

    @method(FriendlyName=TEXT, PlatformValidationProfile=BYTES)
    def ProtectKeyWithTPM(self, FriendlyName):
        # This succeeds even if a TPM-and-PIN protector exists, so only the agent prevents adding an
        # unlock method that bypasses the PIN.
        require(not self.system, "FVE_E_FOREIGN_VOLUME")
        require(self.has_tpm, "TBS_E_TPM_NOT_FOUND")
        require(self.policy.get("UseTPMPIN") != 1, "FVE_E_POLICY_STARTUP_PIN_REQUIRED")
        require(not self.of_kind(TPM), "FVE_E_PROTECTOR_EXISTS")
        return self._add(Protector(TPM, FriendlyName))

    @method(FriendlyName=TEXT, PlatformValidationProfile=BYTES, PIN=TEXT)
    def ProtectKeyWithTPMAndPIN(self, FriendlyName, PIN):
        require(not self.system, "FVE_E_FOREIGN_VOLUME")
        require(self.policy.get("UseTPMPIN") != 0, "FVE_E_POLICY_STARTUP_PIN_NOT_ALLOWED")
        require(6 <= len(PIN) <= 20, "FVE_E_POLICY_INVALID_PIN_LENGTH")
        require(not self.of_kind(TPM_AND_PIN), "FVE_E_PROTECTOR_EXISTS")
        return self._add(Protector(TPM_AND_PIN, FriendlyName, PIN))

    @method(VolumeKeyProtectorID=TEXT, NewPIN=TEXT)
    def ChangePIN(self, VolumeKeyProtectorID, NewPIN):
        self._open()
        self._find(VolumeKeyProtectorID, TPM_AND_PIN).password = NewPIN

    @method(FriendlyName=TEXT, ExternalKey=BYTES)
    def ProtectKeyWithExternalKey(self, FriendlyName):
        require(self.policy.get("FDVRecoveryKey") != 0, "FVE_E_POLICY_RECOVERY_KEY_NOT_ALLOWED")
        return self._add(Protector(EXTERNAL_KEY, FriendlyName))

    @method()
    def IsAutoUnlockEnabled(self):
        require(self.system, "FVE_E_NOT_DATA_VOLUME")
        self._active()
        return {"IsAutoUnlockEnabled": self.auto_unlock is not None}

    @method(VolumeKeyProtectorID=TEXT)
    def EnableAutoUnlock(self, VolumeKeyProtectorID):
        self._open()
        require(self.system, "FVE_E_NOT_DATA_VOLUME")
        require(self.system.is_protected or self.system.conversion == ENCRYPTING, "FVE_E_OS_NOT_PROTECTED")
        require(not self.auto_unlock, "FVE_E_VOLUME_BOUND_ALREADY")
        self.auto_unlock = self._find(VolumeKeyProtectorID, EXTERNAL_KEY)

    @method(VolumeKeyProtectorID=TEXT)
    def DeleteKeyProtector(self, VolumeKeyProtectorID):
        self._open()
        protector = self._find(VolumeKeyProtectorID)
        require(protector is not self.auto_unlock, "FVE_E_VOLUME_BOUND_ALREADY")
        require(len(self.protectors) > 1 or self.conversion == PLAIN or self.clear_key, "FVE_E_KEY_REQUIRED")
        self.protectors.remove(protector)

    @method(EncryptionMethod=NUMBER, EncryptionFlags=NUMBER)
    def Encrypt(self, EncryptionMethod, EncryptionFlags):
        self._open()
        require(self.protectors, "FVE_E_CANNOT_ENCRYPT_NO_KEY")
        kind = "FDV" if self.system else "OS"
        selected = self.policy.get(f"EncryptionMethodWithXts{kind.capitalize()}")
        require(not selected or EncryptionMethod in (0, selected), "E_INVALIDARG")
        require(self.policy.get(f"{kind}EncryptionType") in (None, EncryptionFlags + 1), "E_INVALIDARG")
        # The machine is away from its domain. The code for this is a guess.
        require(self.policy.get(f"{kind}RequireActiveDirectoryBackup") != 1, "ERROR_NO_SUCH_DOMAIN")
        require(EncryptionFlags == 1 or not self.thin, "FVE_E_FULL_ENCRYPTION_NOT_ALLOWED_ON_TP_STORAGE")
        if self.conversion == PLAIN:
            # Encryption continues until the test marks it as finished.
            self.conversion, self.clear_key = ENCRYPTING, True
            self.method, self.flags = EncryptionMethod or selected or 6, EncryptionFlags

    @method()
    def ResumeConversion(self):
        self._open()
        if self.conversion == PAUSED:
            self.conversion = ENCRYPTING

    @method()
    def EnableKeyProtectors(self):
        self._open()
        require(self.protectors, "FVE_E_SECURE_KEY_REQUIRED")
        self.clear_key = False


def line(name, value):
    if value is None:
        return f"{name}\t{TEXT}\n"
    kind = {str: TEXT, bool: FLAG, int: NUMBER, list: TEXTS, bytes: BYTES}[type(value)]
    text = " ".join(map(str, value)) if kind in (TEXTS, BYTES) else int(value) if kind == FLAG else value
    return f"{name}\t{kind}\t{text}\n"


def written(properties):
    return "".join(line(name, value) for name, value in properties.items()) + "\n"


class BitLocker(socketserver.TCPServer):
    """The volumes of one machine, by default C: and D:. Handles one request at a time."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Question)
        self.reset()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def reset(self):
        self.policy = {}
        self.c = Drive("C:", self.policy)
        self.d = Drive("D:", self.policy, system=self.c)
        self.e = Drive("E:", self.policy, system=self.c, removable=True)
        self.drives = [self.c, self.d]
        # Changes as (letter, method), and requests that the class does not support.
        self.changes, self.faults = [], []
        # Called with the volume and method after each change, before the agent gets the response.
        self.after_change = lambda drive, name: None

    def query(self, text):
        if text.split()[-1] == "MSFT_Partition":
            reserved = written({"DiskNumber": 0, "AccessPaths": None})
            return reserved + "".join(
                written({"DiskNumber": number, "AccessPaths": [f"{drive.letter}\\", drive.device]})
                for number, drive in enumerate(self.drives)
            )
        if text.split()[-1] == "MSFT_Disk":
            return "".join(
                f"BusType\t{SHORT}\t{drive.bus}\n" + written({"Number": number})
                for number, drive in enumerate(self.drives)
            )
        assert text.split()[-2:] == ["FROM", "Win32_EncryptableVolume"], text
        drives = [
            {
                "__Path": drive.path,
                "DeviceID": drive.device,
                "DriveLetter": drive.letter,
                "VolumeType": bool(drive.system) + drive.removable,
            }
            for drive in self.drives
        ]
        return "".join(map(written, drives))

    def signature(self, name):
        return "".join(f"{parameter}\t{kind}\n" for parameter, kind in TAKES[name].items()) + "\n"

    def call(self, path, name, **given):
        [drive] = [drive for drive in self.drives if drive.path == path]
        try:
            results = getattr(drive, name)(**given) or {}
        except Refused as refused:
            return written({"ReturnValue": CODES[str(refused)]})
        if not name.startswith(("Get", "Is")):
            self.changes.append((drive.letter, name))
            self.after_change(drive, name)
        return written({**results, "ReturnValue": 0})


class Question(socketserver.StreamRequestHandler):
    def handle(self):
        lines = []
        try:
            while (read := self.rfile.readline()) != b"\n":
                if not read:
                    return
                lines.append(read.decode().removesuffix("\n").split("\t"))
            (verb, *words), *parameters = lines
            given = {name: int(value) if int(kind) == NUMBER else value for name, kind, value in parameters}
            self.wfile.write(getattr(self.server, verb)(*words, **given).encode())
        except ConnectionError:
            # Test cases kill the agent during a request.
            return
        except Exception:  # noqa: BLE001 (the case fails with this traceback)
            self.server.faults.append(traceback.format_exc())
