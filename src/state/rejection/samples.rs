//! Sample field values, for tests that need one of each variant.

use super::*;
use holdfast_core::domain::NodeId;

pub(super) trait Sample {
    fn sample() -> Self;
}

macro_rules! samples {
    ($($type:ty = $sample:expr;)+) => {
        $(impl Sample for $type { fn sample() -> Self { $sample } })+
    };
}

samples! {
    Actor = Self::Node(NodeId::new(1));
    ApprovalId = Self::after(16);
    AuditAction = Self::Disclose;
    CipherSuite = Self::XWing;
    DeviceId = Self::from_bytes([7; 16]);
    Epoch = Self::new(9);
    GroupName = "finance".parse().unwrap();
    KeyVersion = Self::new(1);
    QuotaScope = Self::ClusterHour;
    Timestamp = Self::from_millis(7);
    Unusable = Self::Mismatch;
    u32 = 2;
    u64 = 3;
    usize = 4;
}
