//! Every limit of the product, each with a number. The table in `docs/errors.md` repeats them, which a test holds it to; and each has
//! a test.

use std::time::Duration;

/// Largest gRPC message, in bytes.
pub const MESSAGE_BYTES: usize = 1024 * 1024;
/// Largest sealed recovery key (ciphertext with tag), in bytes.
pub const SEALED_KEY_BYTES: usize = 1024;
/// Largest sealed key package (ciphertext with tag), in bytes.
pub const SEALED_PACKAGE_BYTES: usize = 64 * 1024;
/// Longest name of a user, domain, host, operator or ticket, in bytes of UTF-8.
pub const NAME_BYTES: usize = 256;
/// Longest host name that a device reports, in bytes of UTF-8.
pub const HOST_NAME_BYTES: usize = 253;
/// Longest label (the part between two dots) of such a host name, in bytes of UTF-8.
pub const HOST_LABEL_BYTES: usize = 63;
/// Longest name that an OIDC provider may have for a person, in bytes.
pub const OIDC_SUBJECT_BYTES: usize = 255;
/// Largest access token of an OIDC provider, in bytes; all headers of a call together have at most twice as much. One of Entra ID with 200
/// groups, the most that it puts in, has some 13 kB.
pub const ACCESS_TOKEN_BYTES: usize = 16 * 1024;
/// Oldest access token that any configuration may take, in seconds.
pub const ACCESS_TOKEN_AGE_S: u64 = 15 * 60;
/// Longest time that somebody stays logged in at the portal, in milliseconds.
pub const SESSION_MS: u64 = 8 * 3_600_000;
/// Keys of their own devices that somebody gets in an hour without the help desk.
pub const OWN_HOUR: u32 = 5;
/// The same in a day.
pub const OWN_DAY: u32 = 10;
/// Longest free text, in bytes of UTF-8.
pub const TEXT_BYTES: usize = 1024;
/// Most volumes in a report, and most volumes of a device that have keys. As many without a key are kept.
pub const DEVICE_VOLUMES: usize = 64;
/// Most key versions in a reply.
pub const REPLY_KEYS: usize = 200;
/// Records that a device may leave for good in a day at each server, where the configuration has no other number; and refusals of one enrolment
/// token. A device that encrypts all its volumes and renews its certificate leaves some 70.
pub const RECORDS_PER_DEVICE: u64 = 200;
/// Compliance reports that a device may send in the time that it has for one record. Each takes one of the places of [`REMEMBERED_REQUESTS`].
pub const REPORTS_PER_RECORD: u64 = 20;
/// Maximum number of installations that are examined for one imported key because they report its
/// id or its host name. With more than this, the key is treated as being under dual control.
pub const IMPORT_CLAIMANTS: usize = 64;
/// Most users of a device.
pub const DEVICE_USERS: usize = 32;
/// Most items on a page or in a streamed message.
pub const PAGE_ITEMS: usize = 1000;
/// Most open streams on one connection.
pub const CONNECTION_STREAMS: u32 = 100;
/// How long the message of a call may take to arrive.
pub const REQUEST_TIME: Duration = Duration::from_secs(20);
/// The part of all calls at a time that one device may have: one in so many.
pub const DEVICE_PART: usize = 16;
/// The same for anybody else.
pub const CALLER_PART: usize = 4;
/// The part of all calls at a time that all devices together leave to others: one in so many.
pub const RESERVED_PART: usize = 8;
/// Calls at a time that anybody may have, however few all are.
pub const LEAST_CALLS: usize = 4;
/// Most entries of the deny-list.
pub const DENIALS: u64 = 10_000;
/// Most shares that a root key is split into.
pub const KEY_SHARES: u8 = 32;
/// Fewest shares that may open a root key that is split.
pub const LEAST_KEY_THRESHOLD: u8 = 2;
/// Most numbers of epochs that a rotation may leave out: a mistyped one must not use them all up.
pub const EPOCHS_LEFT_OUT: u32 = 100_000;
/// Most keys that are sealed anew by one entry of the log.
pub const RESEALED_KEYS: usize = 64;
/// Most keys that are imported by one entry of the log.
pub const IMPORTED_KEYS: usize = 1000;
/// Longest name of a group of devices, in bytes.
pub const GROUP_BYTES: usize = 64;
/// Most groups that a device is in.
pub const DEVICE_GROUPS: usize = 16;
/// Most groups that a grant is limited to: as many as an audit record has room for.
pub const GRANT_GROUPS: usize = 10;
/// Most enrolment tokens. Where there are as many, those that have expired make room for a new one.
pub const TOKENS: u64 = 10_000;
/// Most devices that may enrol with one token.
pub const TOKEN_COUNT: u32 = 100_000;
/// Shortest and longest time that an enrolment token is valid, in milliseconds: a minute and 90 days.
pub const TOKEN_TTL_MS: std::ops::RangeInclusive<u64> = 60_000..=90 * 24 * 3_600_000;
/// Largest certificate request of a device, in bytes.
pub const CSR_BYTES: usize = 4096;
/// Most CAs of devices that the cluster has made and that are not withdrawn, one taking the place of the other.
pub const AGENT_CAS: u32 = 16;
/// Highest number of a CA of devices: withdrawn ones keep theirs. The client port names them all in each handshake, some 75 bytes for one, and
/// clients take 64 KiB.
pub const AGENT_CA_NUMBERS: u32 = 100;
/// How long a certificate that the cluster signs for a device is valid, in days.
pub const AGENT_CERTIFICATE_DAYS: u32 = 90;
/// Certificates of a device by which it can renew besides the newest. It has renewed each in the last third of its life, or to change to a
/// newer CA.
pub const EARLIER_CERTIFICATES: usize = 4;
/// Enrolments of one device id that are remembered after others have replaced them. Until two machines with the same id have both reported,
/// which takes some hours at most, so many may enrol by it and get an id of their own without another token.
pub const REPLACED_ENROLMENTS: usize = 256;
/// Requests that are remembered, so that a retry is recognised; the oldest is forgotten first.
pub const REMEMBERED_REQUESTS: u64 = 65_536;
/// How long a retry of a disclosure by the same caller is answered again, in milliseconds.
pub const DISCLOSURE_REPEAT_MS: u64 = 120_000;
/// Disclosures that one requester may make in an hour where nobody has set another number.
pub const QUOTA_DISCLOSURES: u32 = 200;
/// Most disclosures of one requester in an hour that a policy may allow. More takes two administrators and a mass recovery.
pub const REQUESTER_HOUR: u32 = 1000;
/// Most disclosures of one requester in a day that a policy may allow.
pub const REQUESTER_DAY: u32 = 10_000;
/// Most disclosures of all requesters in an hour that a policy may allow.
pub const CLUSTER_HOUR: u32 = 10_000;
/// Shortest and longest time that an approval may be used, in milliseconds: a minute and 24 hours.
pub const APPROVAL_MS: std::ops::RangeInclusive<u64> = 60_000..=24 * 3_600_000;
/// How long a scheduled backup may take until another node may make it, in milliseconds.
pub const BACKUP_MS: u64 = 3_600_000;
/// Most attempts of one leader to deliver a notification that the mail server defers.
pub const NOTIFICATION_ATTEMPTS: u32 = 100;
/// Most disclosures whose notification mail is queued at a time.
pub const PENDING_NOTIFICATIONS: usize = 1000;
/// How long a request for approval waits for somebody to decide on it, in milliseconds.
pub const APPROVAL_REQUEST_MS: u64 = 24 * 3_600_000;
/// Most requests for approval that are kept. Where there are as many, those that are over make room for a new one.
pub const APPROVALS: u64 = 1000;
/// Most requests for approval of one requester that are not over.
pub const REQUESTER_APPROVALS: usize = 20;
/// Most groups of devices under dual control: an audit record names them all.
pub const DUAL_CONTROL_GROUPS: usize = 12;
/// Shortest and longest mass recovery, in milliseconds: five minutes and 24 hours.
pub const MASS_RECOVERY_MS: std::ops::RangeInclusive<u64> = 300_000..=24 * 3_600_000;
/// How long a proposed mass recovery waits for a second administrator, in milliseconds.
pub const MASS_RECOVERY_PROPOSAL_MS: u64 = 3_600_000;
/// How long a pending change waits if no second administrator approves it, in milliseconds.
pub const CHANGE_DELAY_MS: u64 = 24 * 3_600_000;
/// Most pending changes at a time. Each change of a role, a group or a denial reads them all.
pub const PENDING_CHANGES: usize = 250;
/// Largest compliance policy, in bytes.
pub const POLICY_BYTES: usize = 64 * 1024;
/// Versions of the compliance policy that are kept.
pub const POLICY_VERSIONS: u64 = 100;
/// Most days of grace that a policy may give.
pub const GRACE_DAYS: u16 = 365;
/// Ids of recovery passwords that a device may report for a volume.
pub const VOLUME_RECOVERY_KEYS: usize = 32;
/// Most exemptions from the compliance policy. Where there are as many, those that are over make room for a new one.
pub const EXEMPTIONS: u64 = 10_000;
/// Most undecided requests for exemptions that all devices together may have made. The rest of
/// [`EXEMPTIONS`] is reserved for operators. One device may have made [`DEVICE_USERS`].
pub const DEVICE_EXEMPTION_REQUESTS: usize = 5000;
/// Exports of everything behind the reports that a server makes at a time. Each keeps what is overwritten meanwhile, up to 256 MiB.
pub const EXPORTS: usize = 2;
/// Days whose numbers of compliant devices are kept: five years.
pub const TOTAL_DAYS: u32 = 1827;
/// Days for which an exemption is good unless somebody says otherwise, and while it waits for an answer.
pub const EXEMPTION_DAYS: u32 = 7;
/// Most days for which one may be approved.
pub const EXEMPTION_MOST_DAYS: u32 = 3650;
