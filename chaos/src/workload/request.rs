//! The disclosure request that the help desk sends through either the API or the portal.

use uuid::Uuid;

/// A disclosure request.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiscloseRequest {
    pub(super) request: Uuid,
    pub(super) protector: Uuid,
    /// 0 for the newest.
    pub(super) version: u32,
}
