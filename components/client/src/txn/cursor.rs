//! The position of a scan over a transaction's buffer.

use bytes::Bytes;

use crate::error::ClientError;
use crate::kv::after;
use crate::range::{IntoKeyRange, between};

pub(super) struct ScanCursor {
    pub(super) cursor: Bytes,
    pub(super) end: Bytes,
    pub(super) reverse: bool,
}

impl ScanCursor {
    /// A cursor for a caller's bounds, which must not run against the direction of the scan.
    pub(super) fn checked(cursor: Bytes, end: Bytes, reverse: bool) -> Result<Self, ClientError> {
        if reverse { between(&end, &cursor) } else { between(&cursor, &end) }.into_key_range()?;
        Ok(ScanCursor { cursor, end, reverse })
    }

    /// Advances past a key that was returned.
    pub(super) fn pass_key(&mut self, key: &Bytes) {
        self.cursor = if self.reverse { key.clone() } else { after(key) };
    }
}

impl super::Snapshot {
    /// Reads up to `limit` pairs, and leaves the cursor after them.
    pub(super) async fn scan_with(
        &self,
        scan: &mut ScanCursor,
        limit: u32,
    ) -> Result<Vec<crate::kv::Pair>, ClientError> {
        let (from, to) = (scan.cursor.clone(), scan.end.clone());
        let pairs = match scan.reverse {
            true if from.is_empty() || from > to => self.scan_reverse(from, to, limit).await?,
            false if to.is_empty() || from < to => self.scan(from, to, limit).await?,
            _ => Vec::new(),
        };
        if let Some((last, _)) = pairs.last() {
            scan.pass_key(last);
        }
        Ok(pairs)
    }
}
