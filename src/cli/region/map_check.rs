//! Warnings below a list of regions: holes, leaderless regions and overlaps in placement's region
//! map.

use esker_client::AdminClient;
use esker_rpc::proto::esker::{KeyBounds, LeaderlessRegion, MapFaultsResponse, RegionDispute};

use crate::cli::key::Text;
use crate::cli::output::note;
use crate::cli::view::duration;

/// Warns about faults in placement's map. It prints nothing if the caller may not read them.
pub async fn warn_of_map_problems(admin: &AdminClient) {
    if let Ok(faults) = admin.placement().calls().check_region_map().await {
        for line in lines(&faults) {
            note(&line);
        }
    }
}

/// One line for each kind of fault, with its first case.
fn lines(faults: &MapFaultsResponse) -> Vec<String> {
    let MapFaultsResponse { holes, leaderless, disputes, .. } = faults;
    let hole = holes.first().map(|keys| {
        format!(
            "placement does not know all regions yet: none is known for the keys {}{}. After a change of its \
             leader that takes some seconds",
            range(keys),
            more(holes.len(), "other range")
        )
    });
    let silent = leaderless.first().map(|LeaderlessRegion { region, store_id, silent_ms }| {
        format!(
            "region {} has no leader: store {store_id} led it, and no store has reported it for \
             {}{}. Start the stores that have its replicas; if they are permanently lost, see \
             `esker region recover`",
            region.as_ref().map_or(0, |region| region.id),
            duration(*silent_ms),
            more(leaderless.len(), "other region")
        )
    });
    let dispute = disputes.first().map(|dispute| {
        let RegionDispute { region_id, store_id, keys, known_region_id } = dispute;
        format!(
            "store {store_id} reports region {region_id} with the keys {}, of which region {known_region_id} has \
             some{}. Compare `esker region show` of both: one of their stores has an older copy of its data",
            keys.as_ref().map_or_else(String::new, range),
            more(disputes.len(), "other region")
        )
    });
    [hole, silent, dispute].into_iter().flatten().collect()
}

fn range(keys: &KeyBounds) -> String {
    let [start, end] = [&keys.start_key, &keys.end_key].map(|key| Text(key.clone()).region_bound());
    format!("from {start} to {end}")
}

/// The end of a sentence that names the first of `count` cases.
fn more(count: usize, what: &str) -> String {
    match count {
        0 | 1 => String::new(),
        2 => format!(", and the same goes for one {what}"),
        _ => format!(", and the same goes for {} {what}s", count - 1),
    }
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::metapb::Region;

    use super::*;

    fn keys(start: &'static str, end: &'static str) -> KeyBounds {
        KeyBounds { start_key: start.into(), end_key: end.into() }
    }

    #[test]
    fn a_map_that_is_whole_needs_no_note() {
        assert_eq!(lines(&MapFaultsResponse::default()), [] as [&str; 0]);
    }

    #[test]
    fn each_kind_of_fault_is_one_line_that_says_what_to_do() {
        let region = Some(Region { id: 17, ..Region::default() });
        let dispute = RegionDispute {
            region_id: 9,
            store_id: 5,
            keys: Some(keys("c", "g")),
            known_region_id: 4,
        };
        let output = lines(&MapFaultsResponse {
            holes: vec![keys("", "c"), keys("t", ""), keys("x", "y")],
            leaderless: vec![LeaderlessRegion { region, store_id: 3, silent_ms: 45_000 }],
            disputes: vec![dispute.clone(), dispute],
            ..MapFaultsResponse::default()
        });
        let expected = [
            [
                "does not know all regions yet",
                "from \"\" to c, and the same goes for 2 other ranges",
            ],
            ["region 17 has no leader: store 3 led it", "`esker region recover`"],
            ["store 5 reports region 9", "from c to g, of which region 4 has some, and"],
        ];
        assert_eq!(output.len(), expected.len());
        for (line, parts) in output.iter().zip(expected) {
            assert!(parts.iter().all(|part| line.contains(part)), "{line}");
        }
    }
}
