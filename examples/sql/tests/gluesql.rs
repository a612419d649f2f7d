//! GlueSQL's own tests of a storage. They share one node, and each has a keyspace.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use esker::Node;
use esker_sql::{Session, Storage};
use gluesql_core::prelude::Glue;
use gluesql_test_suite::*;
use tokio::runtime::Runtime;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

static NODE: LazyLock<Node> = LazyLock::new(|| {
    // A static is never dropped, so the next run removes the directory.
    let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/gluesql");
    let _ = std::fs::remove_dir_all(directory);
    let node = Node::builder().data_dir(directory).listen("127.0.0.1:0").start();
    RUNTIME.block_on(node).expect("a node")
});

struct Esker(Glue<Storage<'static>>);

impl Tester<Storage<'static>> for Esker {
    fn new(_: &str) -> Self {
        static TESTS: AtomicU32 = AtomicU32::new(0);
        let (node, name) = (&*NODE, format!("test-{}", TESTS.fetch_add(1, Ordering::Relaxed)));
        let db = RUNTIME.block_on(async {
            let db = node.txn_client().await.expect("a client");
            db.create_keyspace(&name).await.expect("a new keyspace");
            db.keyspace(&name).await.expect("the keyspace")
        });
        Esker(Glue::new(Storage::new(RUNTIME.handle().clone(), db)))
    }

    fn get_glue(&mut self) -> &mut Glue<Storage<'static>> {
        &mut self.0
    }
}

#[test]
fn the_rest_of_a_failed_transaction_has_no_effect() {
    let db = RUNTIME.block_on(NODE.txn_client()).expect("a client");
    let mut session = Session::new(RUNTIME.handle().clone(), db);
    let insert = "INSERT INTO once VALUES (1)";
    session.execute("CREATE TABLE once (id INT PRIMARY KEY)").expect("a table");
    session.execute("BEGIN").expect("a transaction");
    for sql in ["INSERT INTO missing VALUES (1)", insert, "COMMIT"] {
        assert!(session.execute(sql).is_err(), "{sql}");
    }
    session.execute(insert).expect("the key is still free");
}

generate_store_tests!(test, Esker);
generate_index_tests!(test, Esker);
generate_transaction_tests!(test, Esker);
generate_transaction_index_tests!(test, Esker);
generate_alter_table_tests!(test, Esker);
generate_alter_table_index_tests!(test, Esker);
generate_transaction_alter_table_tests!(test, Esker);
