//! A store whose committed entry a leader contradicts stops, and does not start again by itself.

use std::fs;

use esker_raft::{GroupId, LogIndex, Message, MessageBody, Stamp, Term};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::{Consensus, RaftBatch, RaftMessage, raft_message};
use esker_rpc::transport::checked;

use super::{all_there, put, refusal, start};
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_log_has_diverged_waits_for_the_operator() {
    let (mut nodes, operator) = start(3, 1).await;
    let region = operator.whole(3, MAX_WAIT).await.remove(0).region;
    let keys = put(&operator, "key", 5).await;
    operator.replicas_are_equal(3, MAX_WAIT).await;
    let store = operator.store_at(&nodes[2].address).await;
    let to = *region.peers.iter().find(|peer| peer.store.0 == store).expect("a replica");
    let from = *region.peers.iter().find(|peer| peer.id != to.id).expect("another");
    let replica = operator.replica(region.id.0, store, false).await.expect("its state");

    // What a later leader sends that was elected without the last committed entry.
    let (term, committed) = (Term(replica.term + 100), LogIndex(replica.commit_index));
    let body = MessageBody::Append {
        prev_index: committed,
        prev_term: term,
        entries: Vec::new().into(),
        commit: committed,
        stamp: Stamp::default(),
    };
    let mut message = Vec::new();
    Message { group: GroupId(region.id.0), from: from.id, to: to.id, term, body }
        .encode(&mut message);
    let consensus = Consensus { message: message.into(), ..Consensus::default() };
    let batch = RaftBatch {
        cluster_id: operator.placement().cluster_id(),
        from_store: from.store.0,
        to_store: store,
        messages: vec![RaftMessage {
            region_id: region.id.0,
            from: Some(from.into()),
            to: Some(to.into()),
            epoch: Some(region.epoch.into()),
            content: Some(raft_message::Content::Consensus(consensus)),
        }],
    };
    let channel = Dialer::default().connect(&nodes[2].address).await.expect("a connection");
    // The process may end before it responds.
    let _ = checked::raft(channel, tokio_stream::once(batch)).await;
    let (status, log) = nodes[2].take_process().ended().await;
    assert!(!status.success() && log.contains("has another entry"), "{status}: {log}");

    let record = nodes[2].data_dir.join("store/DIVERGED");
    for flags in [&[][..], &["--replace"]] {
        let line = refusal(&nodes[2], flags).await;
        assert!(line.contains(&format!("in region {}, leader {}", region.id, from.id)), "{line}");
        assert!(line.contains(&record.display().to_string()), "{line}");
    }
    fs::remove_file(record).expect("the record");
    nodes[2].start();
    operator.replicas_are_equal(3, MAX_WAIT).await;
    all_there(&operator, &keys).await;
}
