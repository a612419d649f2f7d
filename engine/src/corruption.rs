//! The corruption latch, which remembers the first corruption that an engine detects.
//!
//! A checksum mismatch fails only the operation that read the block: a client's read, the sending of a
//! snapshot, or the application of an entry. But the whole store must stop, because the next read could
//! hit another bad block. So each engine keeps its first finding, and notifies its listeners.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

type Listener = Box<dyn FnOnce(&str) + Send>;

/// The first corruption that an engine has found, if any. Clones share the finding.
#[derive(Clone, Default)]
pub struct CorruptionLatch {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    found: OnceLock<String>,
    listeners: Mutex<Vec<Listener>>,
}

impl CorruptionLatch {
    /// The first finding, which names the file or entry.
    pub fn found(&self) -> Option<&str> {
        self.inner.found.get().map(String::as_str)
    }

    /// Calls `listener` once, with what was found: immediately, if corruption was found before.
    /// Otherwise the thread that finds the corruption calls it. The listener must not block.
    pub fn on_found(&self, listener: impl FnOnce(&str) + Send + 'static) {
        let mut listeners = self.inner.listeners.lock();
        match self.inner.found.get() {
            Some(what) => {
                drop(listeners);
                listener(what);
            }
            None => listeners.push(Box::new(listener)),
        }
    }

    /// Keeps only the first finding.
    pub(crate) fn report(&self, what: &str) {
        let listeners = {
            let mut listeners = self.inner.listeners.lock();
            if self.inner.found.set(what.to_owned()).is_err() {
                return;
            }
            std::mem::take(&mut *listeners)
        };
        for listener in listeners {
            listener(what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_is_notified_once_of_the_first_corruption() {
        let latch = CorruptionLatch::default();
        let notified = Arc::new(Mutex::new(Vec::new()));
        let listen = |name: &'static str| {
            let notified = notified.clone();
            latch.on_found(move |what| notified.lock().push(format!("{name}: {what}")));
        };
        listen("early");
        assert_eq!(latch.found(), None);
        latch.report("7.sst");
        latch.report("8.sst");
        listen("late");
        assert_eq!(latch.found(), Some("7.sst"));
        assert_eq!(*notified.lock(), ["early: 7.sst", "late: 7.sst"]);
    }
}
