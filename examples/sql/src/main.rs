//! One process of the database: an Esker node, and a session on standard input.

use std::error::Error;
use std::path::PathBuf;

use clap::Parser;
use esker::Node;
use esker_sql::Session;
use gluesql_core::prelude::Payload;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Runs one process of a distributed SQL database. Each line of input is one transaction, and gets
/// one line of JSON.
///
/// Example: echo 'SELECT 1 + 1' | esker-sql --data-dir data
#[derive(Parser)]
struct Arguments {
    /// The directory of this process's data.
    #[arg(long)]
    data_dir: PathBuf,
    /// The address at which the other processes reach this one.
    #[arg(long, default_value = "127.0.0.1:2379")]
    listen: String,
    /// The addresses of the first three processes, the same for all.
    #[arg(long, value_delimiter = ',')]
    join: Vec<String>,
}

fn to_json(payload: Payload) -> Result<Value, Box<dyn Error>> {
    let Payload::Select { labels, rows } = payload else {
        return Ok(serde_json::to_value(payload)?);
    };
    let row = |row: Vec<_>| row.into_iter().map(Value::try_from).collect::<Result<Value, _>>();
    let rows = rows.into_iter().map(row).collect::<Result<Value, _>>()?;
    Ok(json!({ "columns": labels, "rows": rows }))
}

fn main() -> Result<(), Box<dyn Error>> {
    let Arguments { data_dir, listen, join } = Arguments::parse();
    let runtime = Runtime::new()?;
    let node =
        runtime.block_on(Node::builder().data_dir(data_dir).listen(listen).join(join).start())?;
    let mut session = Session::new(runtime.handle().clone(), runtime.block_on(node.txn_client())?);
    eprintln!("ready at {}", node.address());

    for line in std::io::stdin().lines() {
        let results =
            session.execute(&line?).and_then(|all| all.into_iter().map(to_json).collect());
        println!("{}", results.unwrap_or_else(|error| json!({ "error": error.to_string() })));
    }
    runtime.block_on(node.stop());
    Ok(())
}
