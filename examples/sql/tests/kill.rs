//! Three processes run transfers, and one of them is killed.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::ops::Range;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

const ACCOUNTS: usize = 10;
/// The transfers of each process before the kill, and again after it.
const TRANSFERS: usize = 40;

struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(root: &Path, addresses: &[String], number: usize) -> Process {
        let mut child = Command::new(env!("CARGO_BIN_EXE_esker-sql"))
            .args(["--listen", &addresses[number], "--join", &addresses.join(","), "--data-dir"])
            .arg(root.join(number.to_string()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program starts");
        Process { output: BufReader::new(child.stdout.take().expect("a pipe")), child }
    }

    fn send(&mut self, sql: &str) {
        writeln!(self.child.stdin.as_ref().expect("a pipe"), "{sql}").expect("the process runs");
    }

    fn execute(&mut self, sql: &str) -> Value {
        self.send(sql);
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a response");
        let results: Value = serde_json::from_str(&line).expect("JSON");
        assert!(results.is_array(), "{sql}: {results}");
        results
    }

    fn rows(&mut self, sql: &str) -> Value {
        self.execute(sql)[0]["rows"].take()
    }

    fn transfer(&mut self, ids: Range<usize>) {
        ids.for_each(|id| drop(self.execute(&transfer(id))));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A transfer that ran twice would fail on its id.
fn transfer(id: usize) -> String {
    let (payer, payee) = (id % ACCOUNTS, id * 7 / 3 % ACCOUNTS);
    format!(
        "UPDATE account SET balance = balance - 1 WHERE id = {payer}; \
         UPDATE account SET balance = balance + 1 WHERE id = {payee}; \
         INSERT INTO transfer VALUES ({id}, {payer}, {payee})"
    )
}

/// Checks each balance against the transfers, which are found by an index and by a scan.
fn audit(process: &mut Process) {
    for id in 0..ACCOUNTS {
        let found = process.execute(&format!(
            "SELECT balance FROM account WHERE id = {id}; \
             SELECT COUNT(*) FROM transfer WHERE payee = {id}; \
             SELECT COUNT(*) FROM transfer WHERE payer = {id}"
        ));
        let [balance, received, paid] =
            [0, 1, 2].map(|at| found[at]["rows"][0][0].as_i64().expect("a number"));
        assert_eq!(balance, received - paid, "account {id}");
    }
}

#[test]
fn three_processes_survive_the_kill_of_any_one_under_load() {
    let root = tempfile::tempdir().expect("a directory");
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses = ports.map(|port| port.local_addr().expect("an address").to_string());
    let start = |number| Process::start(root.path(), &addresses, number);
    let mut processes = [0, 1, 2].map(start);
    let accounts: Vec<String> = (0..ACCOUNTS).map(|id| format!("({id}, 0)")).collect();
    processes[0].execute(&format!(
        "CREATE TABLE account (id INT PRIMARY KEY, balance INT); INSERT INTO account VALUES {}; \
         CREATE TABLE transfer (id INT PRIMARY KEY, payer INT, payee INT); \
         CREATE INDEX by_payer ON transfer (payer)",
        accounts.join(", ")
    ));

    let mut acknowledged = 0;
    for victim in 0..3 {
        std::thread::scope(|scope| {
            for (number, process) in processes.iter_mut().enumerate() {
                let count = if number == victim { TRANSFERS } else { 3 * TRANSFERS };
                let ids = acknowledged..acknowledged + count;
                acknowledged += count;
                scope.spawn(move || {
                    process.transfer(ids);
                    if number == victim {
                        // This transfer is cut off, and must happen as a whole or not at all.
                        process.send(&transfer(1_000_000 + victim));
                        process.child.kill().expect("the process runs");
                        process.child.wait().expect("the process ends");
                    }
                });
            }
        });
        audit(&mut processes[(victim + 1) % 3]);
        processes[victim] = start(victim);
        let count = processes[victim].rows("SELECT COUNT(*) FROM transfer WHERE id < 1000000");
        assert_eq!(count, json!([[acknowledged]]));
    }
}
