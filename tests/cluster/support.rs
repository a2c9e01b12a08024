//! Fixtures that the tests of all subjects share.

pub(crate) mod backups;
pub(crate) mod disk;
pub(crate) mod harness;
pub(crate) mod imposter;
pub(crate) mod load;
pub(crate) mod logs;
pub(crate) mod machine;
pub(crate) mod postfix;
pub(crate) mod require;
pub(crate) mod stores;
