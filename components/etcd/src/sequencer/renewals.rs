//! The leases whose renewals wait for a batch. They do not expire meanwhile, however long the queue is.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of waiting renewals of each lease.
#[derive(Clone, Default)]
pub struct Renewals(Arc<Mutex<HashMap<i64, usize>>>);

/// One renewal, which waits until this is dropped.
pub struct Renewal {
    renewals: Renewals,
    id: i64,
}

impl Renewals {
    pub fn add(&self, id: i64) -> Renewal {
        *self.0.lock().entry(id).or_default() += 1;
        Renewal { renewals: self.clone(), id }
    }

    pub fn contains(&self, id: i64) -> bool {
        self.0.lock().contains_key(&id)
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        let mut counts = self.renewals.0.lock();
        match counts.get_mut(&self.id) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = counts.remove(&self.id),
        }
    }
}
