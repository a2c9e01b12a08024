//! Encoding of changes of unlock methods.

use holdfast_core::domain::limits;
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::records::LastUnlockChange;
use crate::{KeySlot, UnlockChange};

message! {
    KeySlot = KeySlot { method, number };
    UnlockChange = UnlockChange {
        added, removed, account, is_automatic;
        device: device_id, volume: volume_id, detected_at: detected_at_ms,
    } check |change| {
        let fit = change.added.len().max(change.removed.len()) <= limits::MAX_CHANGED_KEY_SLOTS;
        ensure(fit, "added", "or removed are more than one change may hold")
    };
    LastUnlockChange = LastUnlockChange { day, notifications; request: request_id };
}
