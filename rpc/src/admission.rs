//! Admission control: the memory quotas of requests and responses, and the two kinds of byte quota
//! from which all of Esker's are built.

pub mod quota;
pub mod requests;
pub mod responses;
