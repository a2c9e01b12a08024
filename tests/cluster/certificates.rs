//! Tests of certificates: enrolment, renewal, denial and the ports that check them.

pub(crate) mod automatic_renewal;
pub(crate) mod denial;
pub(crate) mod enrolment;
pub(crate) mod identity;
pub(crate) mod node_ca;
pub(crate) mod peers;
pub(crate) mod ports;
pub(crate) mod renewal;
pub(crate) mod ten_years;
pub(crate) mod withdrawal;
