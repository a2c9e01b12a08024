//! Tests of elections, membership, clocks and replication.

pub(crate) mod address_changes;
pub(crate) mod clocks;
pub(crate) mod failover;
pub(crate) mod membership;
pub(crate) mod purge;
pub(crate) mod quorum;
pub(crate) mod slow_link;
pub(crate) mod status;
pub(crate) mod upgrade;
pub(crate) mod wake_ups;
