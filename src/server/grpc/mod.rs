//! The public API over gRPC: decode, call the service, encode.
//!
//! No rule lives here. `status` is the one error table; `observe` wraps every call, and `bearer` every call of the client port.

mod admin;
mod api;
mod audit;
mod backup;
mod bearer;
mod change;
mod cluster;
mod compliance;
mod decode;
mod disclosure;
mod encode;
mod enrolment;
mod escrow;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
mod gate;
mod guard;
mod observe;
mod operator;
mod page;
mod peer;
mod policy;
mod recovery;
mod report;
mod routes;
mod shares;
mod status;
#[cfg(test)]
mod tests;
mod unseal;
mod words;

pub use backup::manifest;
pub use bearer::{Bearer, Borne, TokenMetrics, in_name_of};
pub use cluster::encode_member;
pub use disclosure::approvals_from;
pub use guard::{Guard, Guarded};
pub use observe::{Observe, Observed, RpcMetrics};
pub use peer::PeerApi;
pub use routes::{Services, enrolment_routes, method_names, public_descriptors, routes};
pub use shares::Shares;
pub use status::DOMAIN;
pub use unseal::UnsealApi;
