//! Persisted region records. A new placement leader routes clients by them until the regions' own
//! leaders have sent heartbeats.
//!
//! The records are stored under a different prefix from the other durable state, because a new
//! leader must load that state before it serves, but can load the records afterwards. They are only
//! hints, so a record that cannot be decoded is skipped.

use bytes::Bytes;
use esker_model::{RegionId, RegionReport};
use esker_rpc::convert;
use esker_rpc::proto::pdpb;
use prost::Message;

use super::{FORMAT, Pairs, StateWrite, put};
use crate::map::bare;

/// The prefix of a record's key. The region id follows it.
const RECORD: &[u8] = b"regions/";
/// The number of low bits in which the region ids of one page differ. It must be a whole number of
/// bytes, so that a page is a key prefix.
const PAGE_BITS: u32 = 16;

fn key(region: RegionId) -> Vec<u8> {
    [RECORD, &region.0.to_be_bytes()].concat()
}

/// Returns the write that records a region's descriptor and its leader.
pub fn write(report: &RegionReport) -> StateWrite {
    let record = pdpb::Region {
        region: Some((&report.region).into()),
        leader: Some(report.leader.into()),
        ..Default::default()
    };
    put(&key(report.region.id), &record.encode_to_vec())
}

/// Returns the write that deletes the record of a region that no longer exists.
pub fn delete(region: RegionId) -> StateWrite {
    StateWrite::Delete { key: key(region) }
}

/// The lowest region id on a page. Records are read page by page because there can be very many.
pub fn first_on(page: u64) -> u64 {
    page << PAGE_BITS
}

/// The prefix of the keys on a page.
pub fn prefix(page: u64) -> Vec<u8> {
    let mut prefix = key(RegionId(first_on(page)));
    prefix.truncate(prefix.len() - (PAGE_BITS / u8::BITS) as usize);
    prefix
}

/// Decodes records, skipping the invalid ones.
pub fn read(pairs: Pairs) -> impl Iterator<Item = RegionReport> {
    pairs.into_iter().filter_map(|(_, value)| {
        let payload = value.strip_prefix(&[FORMAT])?;
        let record = pdpb::Region::decode(Bytes::copy_from_slice(payload)).ok()?;
        let region = convert::region(record.region).ok()?;
        let leader = convert::optional_peer(record.leader).ok()??;
        region.peer(leader.id).is_some().then(|| bare(region, leader))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::report;

    #[test]
    fn a_record_is_read_as_it_was_written_and_one_that_is_corrupt_left_out() {
        let known = report(70_000, "d", "m").voters(&[1, 2, 3]).leader(2).version(7).build();
        let StateWrite::Put { key, value } = write(&known) else { panic!("it is a put") };
        assert_eq!(delete(known.region.id), StateWrite::Delete { key: key.clone() });
        let (page, id) = (70_000 >> PAGE_BITS, known.region.id.0);
        assert!((first_on(page)..first_on(page + 1)).contains(&id));
        assert!(key.starts_with(&prefix(page)) && !key.starts_with(&prefix(page + 1)));
        let corrupt = [vec![], vec![FORMAT], vec![FORMAT + 1], vec![FORMAT, 0xff, 0xff]];
        let pairs = [value].into_iter().chain(corrupt).map(|value| (key.clone(), value)).collect();
        let read: Vec<_> = read(pairs).collect();
        assert_eq!(read, [bare(known.region.clone(), known.leader)]);
    }
}
