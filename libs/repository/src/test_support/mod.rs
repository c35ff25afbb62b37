//! Fixtures that the tests of several modules share.

pub(crate) mod backup;
pub(crate) mod faulty_store;
