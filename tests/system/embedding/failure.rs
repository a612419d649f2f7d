//! Tests of an embedded node that cannot go on. Its program does.

use std::time::Duration;

use esker::{ErrorKind, Node};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::MAX_WAIT;
use crate::common::in_own_process;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_write_stops_itself_and_frees_its_port_and_directory() {
    in_own_process(async {
        let folder = tempfile::tempdir().expect("a folder");
        let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
        let client = node.client().await.expect("a client");
        client.put("key", "acknowledged").await.expect("a write");

        // With its signal handled, the limit on the size of files makes writes fail.
        let too_large = SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw());
        let _handled = signal(too_large).expect("a handler");
        let limit = getrlimit(Resource::Fsize);
        setrlimit(Resource::Fsize, Rlimit { current: Some(1), ..limit }).expect("a lower limit");
        let writer = client.clone();
        let write = tokio::spawn(async move { writer.put("other", "value").await });
        let error = timeout(MAX_WAIT, node.failed()).await.expect("the node fails");
        write.abort();
        assert!(!matches!(write.await, Ok(Ok(()))), "the write was acknowledged");
        setrlimit(Resource::Fsize, limit).expect("the former limit");
        assert_eq!(error.kind(), ErrorKind::Io, "{error}");
        assert!(
            timeout(Duration::from_millis(500), client.get("key"))
                .await
                .ok()
                .is_none_or(|it| it.is_err())
        );

        // The node that has failed and its client are still there.
        let again = Node::builder().data_dir(folder.path()).listen(node.address());
        let again = again.start().await.expect("its port and its directory are free");
        let found = again.client().await.expect("a client").get("key").await.expect("a read");
        assert_eq!(found.as_deref(), Some(&b"acknowledged"[..]));
        node.stop().await;
        again.stop().await;
    })
    .await;
}
