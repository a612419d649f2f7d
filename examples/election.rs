//! Three processes elect a leader, and each leader is killed in turn: `cargo run --example election`.
//!
//! The program starts a node and three copies of itself. With an address and a name as its arguments, it is
//! one candidate in that cluster.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use esker::concurrency::{Election, Session};
use esker::{Node, PlacementClient};
use tokio::process::Command;

const ELECTION: &str = "scheduler";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    if let [_, address, name] = &std::env::args().collect::<Vec<_>>()[..] {
        return campaign(address, name).await;
    }
    let data_dir = tempfile::tempdir()?;
    let node = Node::builder().data_dir(data_dir.path()).listen("127.0.0.1:0").start().await?;
    let mut candidates = HashMap::new();
    for name in ["ash", "birch", "cedar"] {
        let mut command = Command::new(std::env::current_exe()?);
        candidates.insert(name, command.args([node.address(), name]).kill_on_drop(true).spawn()?);
    }

    let election = Election::new(node.placement(), ELECTION);
    let mut known = None;
    while !candidates.is_empty() {
        known = election.changed(known.as_ref()).await?;
        let Some(leader) = &known else { continue };
        let name = str::from_utf8(&leader.value)?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        println!("killing {name}, whose token is {}", leader.token);
        candidates.remove(name).ok_or("an unknown candidate leads")?.kill().await?;
    }
    node.stop().await;
    Ok(())
}

async fn campaign(address: &str, name: &str) -> Result<(), Box<dyn Error>> {
    let placement = PlacementClient::connect(vec![address.to_owned()]).await?;
    // The next candidate takes over two seconds after this process has died.
    let session = Session::new(&placement, Duration::from_secs(2)).await?;
    let leadership =
        Election::new(&placement, ELECTION).campaign(&session, name.to_owned()).await?;
    // A real leader sends the token with its commands, so that those of earlier leaders can be refused.
    println!("{name} leads with token {}", leadership.token());
    leadership.lost().await;
    println!("{name} has lost the lead");
    Ok(())
}
