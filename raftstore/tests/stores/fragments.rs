//! Tests of records that cover ranges of keys.

use std::time::Duration;

use esker_engine::Cf;
use esker_model::RegionId;
use esker_raftstore::Finding::Same;
use esker_raftstore::Mutation;
use esker_raftstore::fragment::{Fragment, Fragments};

use crate::cluster::{Cluster, bytes, config};
use crate::consistency::check;

/// A store's fragments, as `start..end=payload`.
fn fragments(cluster: &Cluster, store: u64, cf: Cf) -> Vec<String> {
    let mut cursor = Fragments::new(&cluster.store(store).handle.engine().snapshot(), cf, b"");
    let mut found = Vec::new();
    cursor.seek(b"").unwrap();
    while let Some(Fragment { start, end, payload, .. }) = cursor.here().unwrap() {
        let [start, end, payload] =
            [start, end.unwrap_or_default(), payload].map(String::from_utf8_lossy);
        found.push(format!("{start}..{end}={payload}"));
        cursor.advance();
    }
    found
}

#[test]
fn a_split_divides_fragments_alike_on_replicas_that_apply_replay_or_receive_them() {
    let mut cluster = Cluster::with(4, config());
    cluster.await_leader(1);
    cluster.add_replica(1, 2);
    cluster.add_replica(1, 3);
    cluster.transfer(1, 1);
    let put = |cf, start: &str, end: Option<&str>| {
        let (end, payload) = (end.map(str::as_bytes), start.as_bytes());
        let value = Fragment { start: start.as_bytes(), end, is_new: true, payload }.encode();
        Mutation::Put { cf, key: bytes(start), value: value.into() }
    };
    let puts = Cf::FRAGMENTS.map(|cf| [put(cf, "b", Some("h")), put(cf, "k", None)]).concat();
    let context = Cluster::context(&cluster.region_on(1, 1).unwrap());
    let mut written = cluster.store(1).handle.write(RegionId(1), context, puts).start().unwrap();
    cluster.split(1, &["a", "c", "e", "h", "k", "x"]);
    assert!(written.try_recv().unwrap().is_ok());
    let middle = cluster.region_of(b"c").id.0;
    cluster.add_replica(middle, 4);
    cluster.restart(2);
    cluster.run(Duration::from_secs(3));
    for cf in Cf::FRAGMENTS {
        for store in 1..=3 {
            let all = ["b..c=b", "c..e=b", "e..h=b", "k..x=k", "x..=k"];
            assert_eq!(fragments(&cluster, store, cf), all);
        }
        assert_eq!(fragments(&cluster, 4, cf), ["c..e=b"]);
    }
    assert_eq!(check(&mut cluster, middle), [(1, Same), (2, Same), (3, Same), (4, Same)]);
}
