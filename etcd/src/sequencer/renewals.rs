//! The leases whose renewals wait for a batch. They do not expire meanwhile, however long the queue is.

use std::collections::HashMap;

use parking_lot::Mutex;

/// The number of waiting renewals of each lease.
#[derive(Default)]
pub struct Renewals(Mutex<HashMap<i64, usize>>);

/// One renewal, which waits until this is dropped.
pub struct Renewal<'a> {
    renewals: &'a Renewals,
    id: i64,
}

impl Renewals {
    pub fn add(&self, id: i64) -> Renewal<'_> {
        *self.0.lock().entry(id).or_default() += 1;
        Renewal { renewals: self, id }
    }

    pub fn contains(&self, id: i64) -> bool {
        self.0.lock().contains_key(&id)
    }
}

impl Drop for Renewal<'_> {
    fn drop(&mut self) {
        let mut counts = self.renewals.0.lock();
        match counts.get_mut(&self.id) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = counts.remove(&self.id),
        }
    }
}
