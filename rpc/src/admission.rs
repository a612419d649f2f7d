//! Admission control: the memory quotas of [`requests`] and [`responses`].
//!
//! [`elements`] bounds what a request becomes when it is decoded, and [`decoded`] what all of them become.
//!
//! The sizes of messages flow in, and permits flow out. No number of clients can make a store hold more
//! than its quotas in large requests or unread responses, and every wait for a permit ends.

pub mod decoded;
pub mod elements;
pub mod requests;
pub mod responses;
