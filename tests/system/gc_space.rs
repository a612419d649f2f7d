//! Tests of the space that automatic garbage collection reclaims. A thousand keys are overwritten
//! again and again, and nobody collects garbage. What the stores take of the disk stays near the
//! live data.
//!
//! The short form sets `gc-life-time` to a second and overwrites at full speed. With `ESKER_TEST_SCALE=n`
//! the load lasts `n` minutes, which are six life times, and overwrites each key four times. Without collection
//! the disk would then hold five times the live data. An hour has the default life time, and needs no command.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::cluster::{Cluster, Nodes, words};
use crate::common::process::MAX_WAIT;
use crate::common::{alone, eventually, taken};
use bytes::Bytes;
use esker_client::TxnClient;
use futures_util::future::join_all;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

const KEYS: u64 = 1_000;
const WRITERS: u64 = 8;
const DEFAULT_LIFE_TIME_S: u64 = 600;

/// How often the disk is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The disk that a store may take, in times the live data.
const MAX_AMPLIFICATION: u64 = 3;

struct Load {
    value_bytes: usize,
    /// How long a round over all keys takes at least, after the first, which loads them.
    round: Duration,
    /// It lasts this long, and for as many rounds over all keys, at least.
    lasts: Duration,
    rounds: u64,
}

fn key(number: u64) -> String {
    format!("key/{number:04}")
}

impl Load {
    /// What a key has in a round. It cannot be compressed.
    fn value(&self, number: u64, round: u64) -> Bytes {
        let mut value = vec![0; self.value_bytes];
        ChaCha8Rng::seed_from_u64(round * KEYS + number).fill_bytes(&mut value);
        value.into()
    }

    /// Overwrites this writer's keys, and returns the last round of each.
    async fn write(&self, client: &TxnClient, writer: u64) -> BTreeMap<u64, u64> {
        let mut ticker = interval(self.round / (KEYS / WRITERS) as u32);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (until, mut written) = (Instant::now() + self.lasts, BTreeMap::new());
        'rounds: for round in 1.. {
            for number in (writer..KEYS).step_by(WRITERS as usize) {
                if round > self.rounds && Instant::now() >= until {
                    break 'rounds;
                }
                if round > 1 {
                    ticker.tick().await;
                }
                client.put(key(number), self.value(number, round)).await.expect("it is written");
                written.insert(number, round);
            }
        }
        written
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn keys_that_are_overwritten_take_no_more_than_three_times_their_size() {
    let _alone = alone().await;
    let scale = esker_testing::scale();
    let long = (scale > 1).then(|| Duration::from_secs(60 * scale));
    // The smallest quota for logs is more than the short load has of live data, so there they do not count.
    let (load, buffer_mib) = match long {
        Some(lasts) => (Load { value_bytes: 256 << 10, round: lasts / 4, lasts, rounds: 1 }, 16),
        None => {
            let round = Duration::from_secs(1);
            (Load { value_bytes: 8 << 10, round, lasts: Duration::ZERO, rounds: 8 }, 1)
        }
    };
    let settings = format!("write-buffer-mib = {buffer_mib}\nlog-mib = 64\n");
    let cluster = Cluster::of(Nodes::new(3, 1).with_settings(&settings)).await;
    let client = TxnClient::new(cluster.operator.kv().clone());
    let life_time_s = long.map_or(1, |lasts| lasts.as_secs() / 6);
    if life_time_s != DEFAULT_LIFE_TIME_S {
        cluster.nodes.json(&words(format!("config set gc-life-time {life_time_s}s"))).await;
    }

    let live = KEYS * load.value_bytes as u64;
    let most_of = |parts: &[&str]| {
        let of_store = |node: usize| {
            let store = cluster.nodes[node].data_dir.join("store");
            parts.iter().map(|part| taken(&store.join(part))).sum::<u64>()
        };
        (0..3).map(of_store).max().expect("there are three")
    };
    let (mut data, mut all) = (Vec::new(), Vec::new());
    let watch = async {
        loop {
            data.push(most_of(&["kv"]));
            all.push(most_of(&["kv", "log"]));
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    let rounds = tokio::select! {
        rounds = join_all((0..WRITERS).map(|writer| load.write(&client, writer))) => rounds,
        () = watch => unreachable!(),
    };
    let rounds: BTreeMap<u64, u64> = rounds.into_iter().flatten().collect();
    let written = rounds.values().sum::<u64>() * load.value_bytes as u64;
    println!("{} MiB were written over {} MiB of live data", written >> 20, live >> 20);
    for (what, sizes) in [("the data", &mut data), ("the data and the log", &mut all)] {
        sizes.sort_unstable();
        let times = |at: usize| sizes[at] as f64 / live as f64;
        let (median, most) = (times(sizes.len() / 2), times(sizes.len() - 1));
        println!(
            "{what} of the fullest store: {median:.2} times that as a rule, {most:.2} at most"
        );
    }
    eventually("the space returns", MAX_WAIT, async || {
        let bytes = most_of(&["kv"]);
        if (live / 2..=MAX_AMPLIFICATION * live).contains(&bytes) {
            Ok(())
        } else {
            Err(format!("{bytes} bytes"))
        }
    })
    .await;
    let now = client.snapshot(client.timestamp().await.expect("a timestamp"));
    for number in 0..KEYS {
        let found = now.get(key(number)).await.expect("it is read");
        assert!(found == Some(load.value(number, rounds[&number])), "key {number}");
    }
    if long.is_some() {
        // They are sorted, so this is the most at any time.
        assert!(all[all.len() - 1] <= MAX_AMPLIFICATION * live, "see above");
    }
}
