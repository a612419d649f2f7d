//! The result of a consistency check: its table, its JSON and the error that it ends with.

use esker_model::{Peer, RegionId};
use esker_rpc::proto::esker as wire;
use serde::Serialize;

use crate::cli::error::CliError;
use crate::cli::output::{Align, table};
use crate::cli::view::PeerView;

/// A region's replicas, compared as of one entry of its log.
#[derive(Debug, Serialize)]
pub struct CheckView {
    region: u64,
    index: u64,
    replicas: Vec<ReplicaView>,
}

#[derive(Debug, Serialize)]
struct ReplicaView {
    #[serde(flatten)]
    peer: PeerView,
    found: &'static str,
    /// This field and the following ones are `None` if the replica did not respond.
    checksum: Option<String>,
    pairs: Option<u64>,
    bytes: Option<u64>,
}

const SAME: &str = "same";
const DIFFERS: &str = "differs";
const DAMAGED: &str = "damaged";

impl ReplicaView {
    /// `None` if the response names no peer.
    fn new(replica: wire::CheckedReplica) -> Option<ReplicaView> {
        let found = match replica.finding() {
            wire::Finding::Same => SAME,
            wire::Finding::Missing => "no answer",
            wire::Finding::Differs => DIFFERS,
            wire::Finding::Damaged => DAMAGED,
            wire::Finding::Unknown => "unknown",
        };
        let sum = replica.checksum;
        Some(ReplicaView {
            peer: PeerView::new(&Peer::try_from(replica.peer?).ok()?),
            found,
            checksum: sum.map(|sum| format!("{:08x}", sum.checksum)),
            pairs: sum.map(|sum| sum.pairs),
            bytes: sum.map(|sum| sum.bytes),
        })
    }

    fn row(&self) -> Vec<String> {
        let number = |known: Option<u64>| known.map_or("-".to_owned(), |known| known.to_string());
        vec![
            self.peer.id.to_string(),
            self.peer.store.to_string(),
            self.found.to_owned(),
            self.checksum.clone().unwrap_or_else(|| "-".to_owned()),
            number(self.pairs),
            number(self.bytes),
        ]
    }
}

impl CheckView {
    pub fn new(region: RegionId, response: wire::CheckRegionResponse) -> CheckView {
        let replicas = response.replicas.into_iter().filter_map(ReplicaView::new).collect();
        CheckView { region: region.0, index: response.index, replicas }
    }

    /// The human-readable text.
    pub fn text(&self) -> String {
        let headers = [
            ("PEER", Align::Right),
            ("STORE", Align::Right),
            ("FOUND", Align::Left),
            ("CHECKSUM", Align::Left),
            ("PAIRS", Align::Right),
            ("BYTES", Align::Right),
        ];
        let rows = table(&headers, self.replicas.iter().map(ReplicaView::row));
        format!("region {} as of entry {}\n\n{rows}", self.region, self.index)
    }

    /// Succeeds if all replicas are known to hold the same data.
    pub fn verdict(&self) -> Result<(), CliError> {
        let region = RegionId(self.region);
        let stores = |is_target: &dyn Fn(&'static str) -> bool| {
            let matching = self.replicas.iter().filter(|replica| is_target(replica.found));
            let stores: Vec<_> = matching.map(|replica| replica.peer.store.to_string()).collect();
            match &stores[..] {
                [] => None,
                [one] => Some(format!("store {one}")),
                several => Some(format!("stores {}", several.join(", "))),
            }
        };
        if let Some(stores) = stores(&|found| found == DAMAGED) {
            return Err(CliError::CorruptReplicas { region, stores });
        }
        if let Some(stores) = stores(&|found| found == DIFFERS) {
            return Err(CliError::DifferentReplicas { region, stores });
        }
        match stores(&|found| found != SAME) {
            Some(stores) => Err(CliError::UnresponsiveReplicas { region, stores }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::metapb;

    use super::*;

    fn found(findings: [wire::Finding; 3]) -> CheckView {
        let replicas = findings.into_iter().zip(1..).map(|(finding, store_id)| {
            let peer = metapb::Peer { id: 10 + store_id, store_id, ..metapb::Peer::default() };
            let sum =
                wire::RegionChecksum { checksum: 0xabc, pairs: 7, bytes: 90, applied_index: 5 };
            let checksum = (finding != wire::Finding::Missing).then_some(sum);
            wire::CheckedReplica { peer: Some(peer), finding: finding.into(), checksum }
        });
        let replicas = replicas.collect();
        let response = wire::CheckRegionResponse { region_error: None, index: 5, replicas };
        CheckView::new(RegionId(2), response)
    }

    #[test]
    fn every_replica_is_listed_and_the_worst_that_was_found_is_the_verdict() {
        use wire::Finding::{Damaged, Differs, Missing, Same};
        assert!(found([Same, Same, Same]).verdict().is_ok());
        for (findings, says) in [
            ([Same, Damaged, Missing], "region 2 is corrupt on store 2:"),
            ([Differs, Missing, Differs], "region 2 on stores 1, 3 differ"),
            ([Same, Missing, Same], "store 2 did not return a checksum"),
        ] {
            let verdict = found(findings).verdict().expect_err("something is wrong").to_string();
            assert!(verdict.contains(says), "{verdict}");
        }
        let view = found([Same, Damaged, Missing]);
        let text = view.text();
        let rows: Vec<Vec<_>> = text.lines().map(|row| row.split_whitespace().collect()).collect();
        assert_eq!(rows[0], ["region", "2", "as", "of", "entry", "5"]);
        assert_eq!(rows[4], ["12", "2", "damaged", "00000abc", "7", "90"], "{text}");
        let json = serde_json::to_value(&view).expect("plain data");
        assert_eq!(json["replicas"][1]["store"], 2);
        assert_eq!(json["replicas"][2]["checksum"], serde_json::Value::Null);
    }
}
