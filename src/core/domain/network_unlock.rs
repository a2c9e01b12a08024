//! Network unlock: the ids and statuses of bindings, and the settings that permit it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use super::{FieldError, GroupName, Settings};

/// The id of a binding: the SHA-256 thumbprint (RFC 7638) of its public exchange key. It is
/// displayed as 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BindingId([u8; 32]);

impl BindingId {
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Creates an id from exactly 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, FieldError> {
        let problem = "must have 32 bytes, written as 64 hexadecimal digits";
        bytes.try_into().map(Self).map_err(|_| FieldError::new("binding_id", problem))
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for BindingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for BindingId {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        Self::from_slice(&hex::decode(text).unwrap_or_default())
    }
}

crate::named_enum! {
    /// What a device has last reported about a binding.
    pub enum BindingStatus {
        /// The machine's clevis has not recovered the passphrase, or has failed at the last test.
        Untested = "untested" => "not tested successfully",
        /// The test has passed, but the boot does not use the binding.
        NotAtBoot = "not-at-boot" => "tested, but the boot cannot use it",
        /// The test has passed, and the boot is set up to use the binding.
        Ready = "ready" => "tested, and the boot is set up to use it",
        /// The binding is not in the volume's header.
        Removed = "removed" => "removed from the volume",
        /// The test has passed on a data volume, whose boot the agent does not examine.
        Tested = "tested" => "tested, but the boot of a data volume is not examined",
    }
}

impl BindingStatus {
    /// Returns true if the last test has passed.
    pub const fn is_tested(self) -> bool {
        matches!(self, Self::NotAtBoot | Self::Ready | Self::Tested)
    }
}

/// An IPv4 or IPv6 network in CIDR notation. The state machine bases decisions on it, so it is
/// parsed here: the accepted syntax must not depend on the version of a library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct IpNetwork {
    is_v4: bool,
    /// The bits of the first address, aligned to the left.
    bits: u128,
    prefix: u32,
}

impl IpNetwork {
    /// Parses CIDR notation, or returns `None` if the text is not valid.
    fn parse_cidr(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let address = address.parse::<IpAddr>().ok()?;
        let prefix = prefix.parse().ok()?;

        let host = Self::of_host(address);
        // `of_host` converts an IPv4-mapped IPv6 address to IPv4. Its prefix length would then be
        // misread, so that spelling is rejected.
        let keeps_family = host.is_v4 == address.is_ipv4();
        // The prefix must cover every bit that is set, and cannot be longer than the address.
        let shortest_prefix = 128 - host.bits.trailing_zeros();
        let is_valid = keeps_family && (shortest_prefix..=host.prefix).contains(&prefix);
        is_valid.then_some(Self { prefix, ..host })
    }

    fn of_host(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(v4) => {
                Self { is_v4: true, bits: u128::from(v4.to_bits()) << 96, prefix: 32 }
            }
            IpAddr::V6(v6) => Self { is_v4: false, bits: v6.to_bits(), prefix: 128 },
        }
    }

    /// Returns true if every address of `other` is in this network.
    fn includes(self, other: Self) -> bool {
        let common_bits = (self.bits ^ other.bits).leading_zeros();
        self.is_v4 == other.is_v4 && self.prefix <= other.prefix.min(common_bits)
    }
}

/// Rejects an address that has bits set after the prefix, such as `192.0.2.7/24`, because an
/// approver could misread how large the network is.
impl FromStr for IpNetwork {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let problem = "must list networks by their first address and prefix length, such as \
                       192.0.2.0/24,2001:db8::/32";
        Self::parse_cidr(text).ok_or(FieldError::new(NetworkUnlockScope::NETWORKS, problem))
    }
}

/// The devices that may use network unlock, and the networks from which they may do so.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkUnlockScope {
    /// The device groups; empty while network unlock is off.
    pub groups: BTreeSet<GroupName>,
    networks: Vec<IpNetwork>,
}

impl NetworkUnlockScope {
    /// The name of the setting that lists the groups.
    pub const GROUPS: &str = "network_unlock.groups";
    /// The name of the setting that lists the networks.
    pub const NETWORKS: &str = "network_unlock.networks";

    /// Reads settings that have passed [`Self::check`]. An invalid item permits nothing.
    pub fn of(settings: &Settings) -> Self {
        Self {
            groups: settings.list(Self::GROUPS).into_iter().flat_map(str::parse).collect(),
            networks: settings.list(Self::NETWORKS).into_iter().flat_map(str::parse).collect(),
        }
    }

    /// Checks that each item is valid, and that both settings are set or neither is.
    pub fn check(settings: &Settings) -> Result<(), FieldError> {
        let groups = settings.list(Self::GROUPS);
        let networks = settings.list(Self::NETWORKS);

        for group in &groups {
            group
                .parse::<GroupName>()
                .map_err(|error| FieldError::new(Self::GROUPS, error.problem))?;
        }
        for network in &networks {
            network.parse::<IpNetwork>()?;
        }

        if groups.is_empty() == networks.is_empty() {
            return Ok(());
        }

        let missing = if groups.is_empty() { Self::GROUPS } else { Self::NETWORKS };
        let problem = "is required: set both the groups and the networks, or unset network_unlock";
        Err(FieldError::new(missing, problem))
    }

    /// Returns true if any group may use network unlock.
    pub fn is_enabled(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Returns true if the address is in one of the networks.
    pub fn admits(&self, address: IpAddr) -> bool {
        self.has_network(IpNetwork::of_host(address))
    }

    /// Returns true if this scope permits everything that `other` permits.
    pub(super) fn includes(&self, other: &Self) -> bool {
        other.groups.is_subset(&self.groups)
            && other.networks.iter().all(|network| self.has_network(*network))
    }

    fn has_network(&self, other: IpNetwork) -> bool {
        self.networks.iter().any(|network| network.includes(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_exactly_the_addresses_of_its_prefix_and_family() {
        for (network, inside, outside) in [
            ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
            ("192.0.2.7/32", "::ffff:192.0.2.7", "192.0.2.6"),
            ("0.0.0.0/0", "203.0.113.1", "::1"),
            ("::/0", "::1", "::ffff:192.0.2.7"),
            ("2001:db8::/33", "2001:db8:7fff::1", "2001:db8:8000::"),
        ] {
            let network: IpNetwork = network.parse().unwrap();
            let contains = |host: &str| network.includes(IpNetwork::of_host(host.parse().unwrap()));
            assert!(contains(inside) && !contains(outside), "{network:?}");
        }
    }

    #[test]
    fn ambiguous_network_is_refused() {
        for text in ["192.0.2.0", "192.0.2.1/24", "192.0.2.0/33", "::/129", "::ffff:0:0/8", "a/8"] {
            assert!(text.parse::<IpNetwork>().is_err(), "{text}");
        }
    }
}
