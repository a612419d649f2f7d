//! Two counters in two regions against a model. Transactions of all protocols overlap, and their
//! requests arrive together, repeated and late, while leaders move.

use std::collections::BTreeMap;

use esker_model::mix::splitmix64;
use esker_model::operand::Operand as Step;

use super::{operand, versions};
use crate::harness::*;

const KEYS: [&str; 2] = ["a", "z"];
const SEEDS: u64 = 6;
const ROUNDS: usize = 120;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    OnePhase,
    Async,
    TwoPhase,
}

struct Modelled {
    txn: Txn,
    protocol: Protocol,
    /// The operand for each of its keys, of which the first is the primary.
    steps: Vec<(&'static str, Step)>,
    /// The `min_commit_ts` of each key that is prewritten.
    prewritten: BTreeMap<&'static str, u64>,
    /// The commit timestamp, or 0 for a rollback.
    outcome: Option<u64>,
}

struct World {
    c: Stores,
    random: u64,
    txns: Vec<Modelled>,
    /// Each read's key, timestamp and result.
    reads: Vec<(&'static str, u64, String)>,
}

impl Modelled {
    fn prewrite(&self, key: &str) -> PrewriteRequest {
        let mutation = match self.steps.iter().find(|(own, _)| *own == key).unwrap().1 {
            Step::Add(number) => operand(Op::Add, key, number),
            Step::Min(number) => operand(Op::Min, key, number),
            Step::Max(number) => operand(Op::Max, key, number),
        };
        match self.protocol {
            Protocol::OnePhase => self.txn.one_phase(&[mutation]),
            Protocol::Async => self.txn.prewrite_async(&[mutation], &[self.steps[1].0]),
            Protocol::TwoPhase => self.txn.prewrite(&[mutation]),
        }
    }

    fn on_prewrite(&mut self, key: &'static str, response: &PrewriteResponse) {
        if self.outcome == Some(0) {
            assert_eq!(response.one_pc_commit_ts, 0, "it commits after its rollback");
            return;
        }
        assert!(response.is_ok(), "{response:?}");
        self.prewritten.entry(key).or_insert(response.min_commit_ts);
        match self.protocol {
            Protocol::OnePhase => {
                let commit_ts = response.one_pc_commit_ts;
                assert_eq!(*self.outcome.get_or_insert(commit_ts), commit_ts);
            }
            Protocol::Async if self.prewritten.len() == 2 => {
                self.outcome = self.prewritten.values().copied().max();
            }
            _ => {}
        }
    }
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        self.random += 1;
        (splitmix64(self.random) % bound as u64) as usize
    }

    /// The index of a transaction, which is mostly a recent one, and one of its keys.
    fn pick(&mut self) -> (usize, &'static str) {
        let among = if self.below(5) == 0 { self.txns.len() } else { self.txns.len().min(5) };
        let at = self.txns.len() - 1 - self.below(among);
        let key = self.below(self.txns[at].steps.len());
        (at, self.txns[at].steps[key].0)
    }

    fn begin(&mut self) {
        let protocol = [Protocol::OnePhase, Protocol::Async, Protocol::TwoPhase][self.below(3)];
        let (first, count) = (self.below(2), if protocol == Protocol::OnePhase { 1 } else { 2 });
        let step = |at: usize| {
            let kind = [Step::Add, Step::Add, Step::Min, Step::Max][self.below(4)];
            (KEYS[(first + at) % 2], kind(self.below(200) as i64 - 100))
        };
        let steps = (0..count).map(step).collect();
        let (txn, prewritten) = (self.c.begin(KEYS[first]), BTreeMap::new());
        self.txns.push(Modelled { txn, protocol, steps, prewritten, outcome: None });
    }

    /// Sends prewrites and second phases at once, so that they meet in batches.
    fn burst(&mut self) {
        let (mut prewrites, mut resolutions) = (Vec::new(), Vec::new());
        for _ in 0..=self.below(8) {
            let ((at, key), choice) = (self.pick(), self.below(4));
            let (t, s) = (&self.txns[at], self.c.at(key));
            match t.outcome {
                Some(outcome) if choice > 0 => {
                    let keys = if choice == 1 { Vec::new() } else { keys(&[key]) };
                    resolutions
                        .push(s.start(ResolveLockRequest { keys, ..t.txn.resolve(outcome) }));
                }
                _ => prewrites.push((at, key, s.start(t.prewrite(key)))),
            }
        }
        for (at, key, pending) in prewrites {
            self.txns[at].on_prewrite(key, &pending.response());
        }
        resolutions.into_iter().for_each(|pending| drop(pending.ok()));
    }

    /// Commits a transaction that has all its locks, unless it `aborts`. Rolls any other back.
    fn decide(&mut self, at: usize, aborts: bool) {
        let (c, t) = (&self.c, &mut self.txns[at]);
        let mut keys = t.steps.iter().map(|(key, _)| *key);
        let primary = t.steps[0].0;
        t.outcome = match keys.find(|key| !t.prewritten.contains_key(key)) {
            _ if t.outcome.is_some() => return,
            Some(missing) => Some(c.at(missing).ok(t.txn.secondaries(&[missing])).commit_ts),
            None if aborts => Some(c.at(primary).ok(t.txn.status(MAX)).commit_version),
            None => Some(c.at(primary).ok(t.txn.commit(&[primary], c.ts())).commit_version),
        };
    }

    /// Reads as a client does. It gives up where a client would wait.
    fn read(&mut self) {
        let key = KEYS[self.below(2)];
        let ts = self.c.ts() - self.below(40) as u64;
        let (c, mut s) = (&self.c, self.c.at(key));
        loop {
            let response = s.send(get(key, ts));
            let Some(error) = response.error else {
                let value = if response.not_found { NONE.into() } else { text(&response.value) };
                return self.reads.push((key, ts, value));
            };
            let start = error.locked.unwrap().lock_version;
            let t = self.txns.iter().find(|t| t.txn.start == start).unwrap();
            if let Some(outcome) = t.outcome {
                s.ok(t.txn.resolve(outcome));
                continue;
            }
            let check = CheckTxnStatusRequest { rollback_if_not_exist: false, ..t.txn.status(ts) };
            if c.at(t.steps[0].0).send(check).action() != Action::MinCommitTsPushed {
                return;
            }
            s.context.resolved_locks.push(start);
        }
    }

    /// The versions that the committed transactions must have left on a key.
    fn expected(&self, key: &str) -> Vec<(u64, String)> {
        let mut commits = BTreeMap::new();
        for t in &self.txns {
            let step = t.steps.iter().find(|(own, _)| *own == key);
            if let Some(((_, step), commit_ts @ 1..)) = step.zip(t.outcome) {
                commits.insert((commit_ts, t.txn.start), *step);
            }
        }
        let (mut value, mut versions) = (None, BTreeMap::new());
        for ((commit_ts, _), step) in commits {
            value = step.apply(value);
            versions.insert(commit_ts, value.unwrap().to_string());
        }
        versions.into_iter().collect()
    }

    fn finish_all(&mut self) {
        (0..self.txns.len()).for_each(|at| self.decide(at, false));
        let info = |t: &Modelled| TxnInfo { txn: t.txn.start, status: t.outcome.unwrap() };
        let txn_infos = self.txns.iter().map(info).collect();
        let request = ResolveLockRequest { txn_infos, ..Default::default() };
        for key in KEYS {
            self.c.at(key).ok(request.clone());
            assert_eq!(self.c.at(key).locked(), "");
        }
    }
}

#[test]
fn counters_have_the_versions_and_give_the_reads_of_their_commits_in_order() {
    for seed in 0..SEEDS {
        let (c, _) = Stores::three();
        c.split("m");
        let mut world = World { c, random: seed << 32, txns: Vec::new(), reads: Vec::new() };
        for _ in 0..ROUNDS {
            world.begin();
            world.burst();
            // Old transactions are ended, or one of them would soon block every read.
            if let Some(old) = world.txns.len().checked_sub(6) {
                world.decide(old, false);
            }
            let ((at, key), aborts) = (world.pick(), world.below(6) == 0);
            if aborts || world.txns[at].prewritten.len() == 2 {
                world.decide(at, aborts);
            }
            world.read();
            if world.below(30) == 0 {
                let store = 1 + world.below(3) as u64;
                world.c.transfer(key, store);
            }
        }
        world.finish_all();
        assert!(world.reads.len() > ROUNDS / 20, "seed {seed}: {} reads", world.reads.len());
        for key in KEYS {
            let expected = world.expected(key);
            assert!(expected.len() > ROUNDS / 10, "seed {seed}: {expected:?}");
            assert_eq!(versions(&world.c.at(key), key), expected, "seed {seed}, key {key}");
            for (_, ts, read) in world.reads.iter().filter(|(read, ..)| *read == key) {
                let visible = expected.iter().rfind(|(commit_ts, _)| commit_ts <= ts);
                assert_eq!(
                    read,
                    visible.map_or(NONE, |(_, value)| value),
                    "seed {seed}, {key} at {ts}"
                );
            }
        }
    }
}
