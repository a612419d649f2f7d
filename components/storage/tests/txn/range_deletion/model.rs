//! Random puts, expiring puts and range deletions, against a map for each timestamp.

use std::collections::BTreeMap;

use esker_model::Timestamp;
use esker_rpc::proto::bulkpb::ExportRequest;
use proptest::prelude::*;

use super::*;

const KEYS: u8 = 10;

#[derive(Clone, Debug)]
enum Step {
    /// The range to delete, the keys to put with their times to live, and the protocol.
    Commit(Option<(u8, u8)>, BTreeMap<u8, u64>, u8),
    PassTime,
    Collect,
}

/// Each value with the timestamp at which it expires.
type State = BTreeMap<String, (String, u64)>;

fn name(key: u8) -> String {
    char::from(b'a' + key).into()
}

fn step() -> impl Strategy<Value = Step> {
    let range = (0..KEYS, 1..KEYS).prop_map(|(start, length)| (start, start + length));
    let puts = prop::collection::btree_map(0..KEYS, prop_oneof![Just(0), 1..30u64], 0..4);
    let commit = (prop::option::of(range), puts, 0..3u8);
    prop_oneof![
        8 => commit.prop_map(|(range, puts, protocol)| Step::Commit(range, puts, protocol)),
        2 => Just(Step::PassTime),
        1 => Just(Step::Collect),
    ]
}

fn live(state: &State, ts: u64) -> String {
    let live = state.iter().filter(|(_, (_, expires_at))| *expires_at > ts);
    live.map(|(key, (value, _))| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

/// Applies an export to a state. It is read in chunks of one entry.
fn apply_export(s: &Endpoint, state: &mut State, after_ts: Option<u64>, until_ts: u64) {
    let mut request = ExportRequest { after_ts, until_ts, max_bytes: 1, ..Default::default() };
    let mut entries = Vec::new();
    loop {
        let response = s.ok(request.clone());
        entries.extend(response.entries);
        let Some(next) = response.next_key else { break };
        (request.start_key, request.resume_ts) = (next, response.resume_ts);
    }
    assert!(entries.is_sorted_by(|a, b| (&a.key, b.commit_ts) < (&b.key, a.commit_ts)));
    for entry in entries.iter().rev() {
        let expires_at = Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0);
        let value = (text(&entry.value), expires_at.map_or(MAX, |ms| Timestamp::new(ms, 0).0));
        if entry.is_deleted {
            assert!(state.remove(&text(&entry.key)).is_some(), "{entry:?} deletes nothing");
        } else {
            state.insert(text(&entry.key), value);
        }
    }
}

fn run(steps: Vec<Step>) {
    let (c, s) = Stores::one();
    let (mut state, mut history) = (State::new(), vec![(c.ts(), State::new())]);
    for (number, step) in steps.into_iter().enumerate() {
        match step {
            Step::Commit(range, puts, protocol) => {
                let (t, value) = (c.begin("0"), number.to_string());
                let range = range.map(|(start, end)| name(start)..name(end));
                let one = |(key, ttl_ms): (&u8, &u64)| Mutation {
                    ttl_ms: *ttl_ms,
                    ..put(&name(*key), &value)
                };
                let mutations: Vec<_> = puts.iter().map(one).chain([op(Op::Lock, "0")]).collect();
                let mut request =
                    PrewriteRequest { try_one_pc: protocol == 0, ..t.prewrite(&mutations) };
                if let Some(range) = &range {
                    request = deleting(&format!("{}..{}", range.start, range.end), request);
                    state.retain(|key, _| !range.contains(key));
                }
                let mut commit_ts = s.ok(request).one_pc_commit_ts;
                if commit_ts == 0 {
                    commit_ts = c.ts();
                    if protocol == 2 {
                        s.ok(end_ranges(&t, commit_ts));
                    }
                    s.ok(t.resolve(commit_ts));
                }
                for (key, ttl_ms) in puts {
                    let expires_at = Timestamp::new(Timestamp(commit_ts).physical() + ttl_ms, 0).0;
                    state.insert(
                        name(key),
                        (value.clone(), if ttl_ms == 0 { MAX } else { expires_at }),
                    );
                }
            }
            Step::PassTime => c.env.pass_ms(10),
            Step::Collect => {
                history.drain(..history.len() / 2);
                c.collect("a", history[0].0);
            }
        }
        history.push((c.ts(), state.clone()));
    }
    let (all, (first_ts, first)) = ((0..KEYS).map(name).collect::<Vec<_>>(), &history[0]);
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    for (ts, state) in &history {
        let expected = live(state, *ts);
        assert_eq!(rows(&s, *ts), expected);
        assert_eq!(shown(&s.ok(batch_get(&all, *ts)).pairs), expected);
        for (after_ts, mut exported) in [(None, State::new()), (Some(*first_ts), first.clone())] {
            apply_export(&s, &mut exported, after_ts, *ts);
            assert_eq!(live(&exported, *ts), expected, "after {after_ts:?}");
        }
    }
    let now = c.ts();
    c.collect("a", now);
    assert_eq!(c.stored(1, Cf::Write).len(), live(&state, now).split_whitespace().count());
    assert_eq!(Cf::FRAGMENTS.map(|cf| c.stored(1, cf).len()), [0, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(12)
    })]

    #[test]
    fn every_read_and_export_agrees_with_the_model(steps in prop::collection::vec(step(), 1..30)) {
        run(steps);
    }
}
