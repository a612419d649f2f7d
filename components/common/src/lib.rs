//! Small utilities that several layers share. They depend on no other crate of Esker.
//!
//! | module | purpose |
//! |---|---|
//! | [`backoff`] | how long to wait after consecutive failures |
//! | [`quota`] | memory quotas and their permits |
//! | [`repeat`] | rate limiting for log lines about a repeated failure |
//! | [`setting`] | parsers and valid ranges for settings |
//! | [`text`] | keys and other bytes as printable text |

pub mod backoff;
pub mod quota;
pub mod repeat;
pub mod setting;
pub mod text;
