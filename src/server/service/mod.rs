//! Use cases, free of any transport.
//!
//! Each needs a [`holdfast_auth::Permit`], mints time, proposes, and turns the outcome into an answer. Nothing here knows a
//! wire format, and no plaintext of a key is kept or logged.

mod admission;
mod allowance;
mod audit;
mod backup;
mod chain;
mod claims;
mod cluster;
mod compliance;
mod context;
mod counters;
mod denials;
mod devices;
mod disclosure;
mod enrolment;
mod error;
mod escrow;
mod escrow_signer;
mod export;
mod forwarding;
mod health;
mod import;
mod keyring_parts;
mod operator;
mod peer_unseal;
mod proposing;
mod reach;
mod receipts;
mod recovery;
mod refusals;
mod rekey;
mod report;
mod rotation;
mod sealing;
mod self_test;
mod sessions;
#[cfg(test)]
pub(crate) mod tests;
mod unsealing;

pub use allowance::TOO_MANY_RECORDS;
use audit::host_names;
pub use audit::{AuditService, Filter, Head, Listing, SignedCheckpoint, local_checkpoint};
pub use backup::{BackupService, SignedBackup, Unsound, check_chain, check_keys, count_keys};
pub use chain::{Contained, Missing};
pub use cluster::{ClusterService, InitCluster, MOST_NODES, NodeSpec, SplitRootKey, Status};
pub use compliance::{Reported, VisiblePolicy};
pub use context::{Context, Deadlines, FRESH_FOR, ReadPoint};
pub use counters::{Counters, SelfTest};
pub use devices::{DevicePage, KnownDevice};
pub use disclosure::DisclosureStatus;
pub use enrolment::{AgentCaView, EnrolmentService, Issued, IssuedToken};
pub use error::{Misfit, ServiceError, Unfit};
pub use escrow::{EscrowService, SignedEscrowKey, SignedReceipt};
pub use export::Export;
pub use forwarding::Destination;
pub use import::ImportOutcome;
pub use operator::{Given, OperatorService, SealStatus};
pub use peer_unseal::{Asked, PeerUnsealing};
pub use proposing::{Answer, Changed};
pub use recovery::{Disclosure, RecoveryService};
pub use refusals::{MOST_KINDS, Refusals};
pub use rekey::NewRootKey;
pub use report::{Heading, ReportService, Running};
pub use rotation::{ResealStep, Rotated, next_epoch};
pub use sealing::{Change, Opener, SealMark, Sealing, check_key_file, heed_seal, refresh_sealing};
pub use self_test::SAMPLE;
pub use sessions::{LoggedIn, SessionKey};
pub use unsealing::SHARES_KEPT;
