//! The internal limits and durations on which applying depends. Those that users meet are in
//! [`limits`]. All servers must agree on both, so `tests/releases/values.rs` pins them.

use holdfast_core::domain::{DAY_MS, limits};

/// Minimum number of cluster members at which one of them may be put on the deny-list.
pub(crate) const MIN_MEMBERS_FOR_DENIAL: usize = 3;
/// Maximum number of expired sessions that each new session deletes. It is greater than one, so
/// that the backlog shrinks.
pub(crate) const MAX_SESSIONS_PER_SWEEP: usize = 2;
/// How long an administrator's unlock gives the self-service port more attempts, in milliseconds.
pub(crate) const UNLOCK_TTL_MS: u64 = 3_600_000;
/// Maximum number of devices with the same volume key that one report examines.
pub(crate) const MAX_KEY_HOLDERS: usize = 16;
/// Maximum number of former volumes of an imported key up to which its device's reports add more.
pub(crate) const MAX_FORMER_VOLUMES: usize = 8;
/// Maximum number of host names, besides its own, for which an imported key remembers its dates.
pub(crate) const MAX_LISTED_NAMES: usize = 16;
/// Maximum length of a computer's NetBIOS name, which Windows uses as the domain of local accounts.
pub(crate) const NETBIOS_NAME_BYTES: usize = 15;
/// Number of observed domains that is enough to show that the company has more than one.
pub(crate) const MAX_OBSERVED_DOMAINS: usize = 3;
/// Maximum time for which a clock that is ahead stays in doubt, and the interval at which a
/// tolerated difference is accepted, in milliseconds of elapsed time.
pub(crate) const ACCEPTANCE_DELAY_MS: u64 = DAY_MS;
/// Maximum number of accepted forward steps that are stored separately.
pub(crate) const MAX_CLOCK_STEPS: usize = 8;
/// Maximum number of links to other devices that one search follows.
pub(crate) const MAX_EXAMINED_LINKS: usize = 1000;
/// Maximum number of unknown certificates that are recorded for one device id. A thief of the agent
/// CA's key could otherwise add records without limit.
pub(crate) const MAX_UNKNOWN_CERTIFICATES: usize = 8;
/// Maximum number of a volume's key versions that are searched for its current key.
pub(crate) const MAX_SCANNED_VERSIONS: usize = 8;
/// Number of days without alternating reports after which a conflict ends. A week covers a second
/// machine that runs only on some days.
pub(crate) const CONFLICT_DAYS: u64 = 7;
/// Maximum number of keys of other runs that are tracked for a volume.
pub(crate) const MAX_RUN_KEYS: usize = 16;
/// The number of a volume's finding records beyond which those of ended findings are dropped. They
/// are kept until then because a finding can return, such as the key on a USB stick.
pub(crate) const MAX_FINDING_RECORDS: usize = 2 * limits::MAX_VOLUME_FINDINGS;
/// Maximum number of runs that are tracked for a device. Two are enough to prove a conflict,
/// however many machines there are.
pub(crate) const MAX_RUNS: usize = 8;
/// Time without a report after which a run may be forgotten, in milliseconds. It exceeds two
/// default report intervals.
pub(crate) const RUN_TIMEOUT_MS: u64 = 4 * 3_600_000;
/// Number of alternations of each of two runs that proves a conflict: A, B, A, B, A, B.
pub(crate) const CONFLICT_ALTERNATIONS: u32 = 2;
/// Number of a device's revoked bindings that are kept when it obtains a new one. A request for a
/// kept binding is audited, and any other counts as unknown.
pub(crate) const MAX_REVOKED_BINDINGS: usize = 8;
/// Maximum number of servers that a binding is recorded to reach: its own, and a successor of each.
pub(crate) const MAX_REACHED_SERVERS: usize = 2 * limits::MAX_BINDING_SERVERS;
/// Maximum number of holders that one command visits to verify which keys a device holds.
pub(crate) const MAX_VERIFIED_HOLDERS: usize = 20 * limits::MAX_HELD_KEYS;
/// Time without a call of a lost device after which its next call is mailed again, in milliseconds.
pub(crate) const LOST_CALL_MAIL_INTERVAL_MS: u64 = DAY_MS;
/// The days by which the clock of a lock order's signer may be ahead of the cluster's.
pub(crate) const SIGNER_CLOCK_TOLERANCE_DAYS: u32 = 1;
