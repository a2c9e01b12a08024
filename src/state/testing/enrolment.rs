//! Command fixtures for enrolment.

use super::*;

pub fn token_id(n: u8) -> TokenId {
    TokenId::from_bytes([n; 16])
}

/// The lifetime of a test token: one hour.
pub const TTL_MS: u64 = 3_600_000;

pub fn agent_ca(number: u32, fill: u8) -> CommandBody {
    agent_ca_by(1, number, fill)
}

/// Returns a command that creates a CA whose key is wrapped with root key number `root`.
pub fn agent_ca_by(root: u8, number: u32, fill: u8) -> CommandBody {
    let ca = AgentCa {
        number,
        certificate: Bytes::from(vec![fill; 8]),
        private_key: Wrapped(Bytes::from(vec![fill; 9])),
    };
    CommandBody::CreateAgentCa(NewAgentCa { ca, root_check: [root; 32] })
}

pub fn issue_for(n: u8, binding: TokenBinding) -> CommandBody {
    CommandBody::IssueToken(IssueToken {
        id: token_id(n),
        digest: [n; 32],
        binding,
        ttl_ms: TTL_MS,
    })
}

pub fn group(name: &str, count: u32) -> TokenBinding {
    TokenBinding::group(name.parse().unwrap(), count).unwrap()
}

/// Returns a certificate for public key number `key` that is valid for 90 days from `from`.
pub fn device_certificate(key: u8, fill: u8, from: u64) -> DeviceCertificate {
    DeviceCertificate {
        der: Bytes::from(vec![fill; 10]),
        not_before: at(from),
        not_after: at(from + 90 * 86_400_000),
        public_key: [key; 65],
        agent_ca: 1,
    }
}

/// Returns an enrolment of device `d` with token `t` and key `key`. `fill` distinguishes the
/// certificate.
pub fn enrol_of(t: u8, d: u8, key: u8, fill: u8) -> CommandBody {
    CommandBody::Enrol(Enrol {
        token: token_id(t),
        token_digest: [t; 32],
        device: device(d),
        firmware_uuid: None,
        certificate: device_certificate(key, fill, 1_700_000_000_000),
    })
}

/// Returns a renewal whose old certificate is valid for 90 days from `old_from`.
pub fn renew_of(d: u8, key: u8, fill: u8, old_from: u64) -> CommandBody {
    let old = device_certificate(0, 0, old_from);
    CommandBody::Renew(Renew {
        device: device(d),
        certificate: device_certificate(key, fill, old_from + 1),
        old_not_before: old.not_before,
        old_not_after: old.not_after,
        expired: false,
    })
}

pub fn firmware(n: u8) -> FirmwareUuid {
    FirmwareUuid::new(uuid::Uuid::from_u128(0xf1 << 120 | u128::from(n)))
}

/// Returns an enrolment of device `d` with token `t` and certificate `fill`, on a machine with this
/// firmware UUID.
pub fn enrol_on(uuid: FirmwareUuid, t: u8, d: u8, fill: u8) -> CommandBody {
    let CommandBody::Enrol(enrol) = enrol_of(t, d, fill, fill) else { unreachable!() };
    CommandBody::Enrol(Enrol { firmware_uuid: Some(uuid), ..enrol })
}
