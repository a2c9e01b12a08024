//! Recovery: finding and disclosing keys.

pub(crate) mod disclose;
pub(crate) mod find;
pub(crate) mod own;
