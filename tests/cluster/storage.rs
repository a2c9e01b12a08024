//! Tests of faulty, full and foreign disks.

pub(crate) mod damage;
pub(crate) mod data_dir;
pub(crate) mod disk_errors;
pub(crate) mod full_disk;
pub(crate) mod hung_disk;
pub(crate) mod power_loss;
