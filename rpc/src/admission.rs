//! Admission control: the memory quotas of [`requests`] and [`responses`].
//!
//! [`elements`] bounds the memory of one decoded request, and [`decoded`] that of all of them together.
//!
//! The sizes of messages flow in, and permits flow out. No number of clients can make a store hold more
//! than its quotas in large requests or unread responses, and every wait for a permit ends.

pub mod decoded;
pub mod elements;
pub mod requests;
pub mod responses;
