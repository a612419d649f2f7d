//! Tests of the scenarios: each reaches its goals, and a seed replays exactly.
//!
//! ```text
//! cargo test --release -p esker-placement-simulator a_large -- --ignored --nocapture
//! ```
//!
//! simulates a quarter of an hour of a thousand stores and a million regions, and also checks
//! placement's processor time.

mod assignment;
mod instant_cluster;
mod settings;
#[path = "../../../../../placement/src/testing.rs"]
#[allow(dead_code, reason = "placement's own tests use the rest")]
mod testing;

// `testing` finds these at the root of its crate.
use esker_placement::{map, operator, rules, schedule};
use esker_placement_simulator::outcome::Sample;
use esker_placement_simulator::{Outcome, Scenario, Size, World};

fn scenario(name: &str) -> Scenario {
    Scenario::named(name).expect("there is such a scenario")
}

/// Runs a scenario, and asserts that it reaches its goals.
fn run(name: &str) -> Outcome {
    let scenario = scenario(name);
    let goals = scenario.goals;
    let outcome = World::new(scenario, Size::SMALL, 1).run();
    let failures = outcome.failures(goals);
    assert!(failures.is_empty(), "{name}: {failures:?}, with {:?}", outcome.operators);
    outcome
}

#[test]
#[ignore = "long"]
fn a_balanced_cluster_under_steady_load_is_left_alone_for_hours() {
    let outcome = run("steady");
    assert!(outcome.heartbeats > 500_000, "regions are reported: {}", outcome.heartbeats);
    assert_eq!(outcome.copied_bytes, 0);
}

#[test]
fn leaders_of_a_few_stores_are_spread_over_all_within_minutes() {
    let outcome = run("leaders");
    let after = outcome.leaders.after_seconds.expect("they are spread");
    assert!((1..=300).contains(&after), "after {after} s");
}

#[test]
fn a_lost_store_is_replaced_and_no_more_is_copied_than_it_had() {
    let outcome = run("loss");
    assert!(outcome.copied_bytes > 0 && outcome.operators.contains_key("replica"));
}

#[test]
fn a_store_that_comes_back_after_ten_minutes_costs_no_copy() {
    assert_eq!(run("restart").copied_bytes, 0);
}

#[test]
fn a_store_is_emptied_and_the_others_have_its_data() {
    assert!(run("drain").copied_bytes > 0);
}

#[test]
#[ignore = "long"]
fn new_stores_and_larger_ones_get_their_shares_and_then_the_cluster_converges() {
    for name in ["growth", "sizes"] {
        run(name);
    }
}

#[test]
fn regions_without_data_are_spread_over_new_stores_too() {
    run("empty");
}

#[test]
#[ignore = "long"]
fn skewed_and_shifting_load_is_balanced_over_the_stores() {
    let outcome = run("hot");
    assert!(outcome.regions > Size::SMALL.regions as usize, "the busiest regions are split");
    let outcome = run("appends");
    assert!(outcome.regions > Size::SMALL.regions as usize, "the last region is split");
}

#[test]
#[ignore = "long"]
fn small_regions_that_nobody_uses_are_merged_and_reported_seldom() {
    let outcome = run("idle");
    let regions = Size::SMALL.regions as usize;
    assert!(outcome.regions < regions * 3 / 4, "{} regions are left", outcome.regions);
    assert!(outcome.operators.contains_key("merge"));
}

#[test]
fn a_store_that_is_to_lead_nothing_sheds_all_leaders_within_minutes_and_nothing_is_copied() {
    let outcome = run("evict");
    let after = outcome.leaders.after_seconds.expect("the others lead");
    assert!((1..=300).contains(&after), "after {after} s");
    assert_eq!((outcome.copied_bytes, outcome.slow_stores), (0, 0));
}

#[test]
fn a_store_that_is_slow_for_a_minute_is_flagged_and_loses_its_leaders() {
    let outcome = run("slow");
    let after = outcome.leaders.after_seconds.expect("the others lead");
    assert!((60..=60 + 300).contains(&after), "after {after} s");
    assert_eq!((outcome.copied_bytes, outcome.slow_stores), (0, 1));
}

#[test]
fn a_slow_store_leads_its_share_again_when_it_has_been_well_for_ten_minutes() {
    let outcome = run("recovery");
    let after = outcome.leaders.after_seconds.expect("it leads again");
    assert!((600..=600 + 300).contains(&after), "after {after} s");
    assert_eq!((outcome.copied_bytes, outcome.slow_stores), (0, 0));
}

#[test]
fn a_table_on_three_stores_is_scattered_over_all_and_balance_leaves_it_so() {
    let outcome = run("scatter");
    let after = outcome.table.after_seconds.expect("it is scattered");
    assert!((1..=600).contains(&after), "after {after} s");
    assert!(outcome.operators.contains_key("scatter"), "{:?}", outcome.operators);
}

#[test]
fn a_seed_gives_the_same_run_every_time() {
    let size = Size { stores: 7, regions: 200 };
    let run = |seed| {
        let scenario = Scenario { minutes: 45, ..scenario("loss") };
        World::new(scenario, size, seed).run()
    };
    assert_eq!(run(4), run(4));
}

#[test]
#[ignore = "needs a release build: `scripts/test.sh --long` runs it"]
fn a_large_cluster_costs_placement_little() {
    const LONGEST_ROUND_MS: f64 = 50.0;
    let scenario = Scenario::large();
    let goals = scenario.goals;
    let mut outcome = World::new(scenario, Size::FULL, 1).run();
    println!("second  leaders  data  requests  operators");
    for Sample { second, leaders, data, load, operators, .. } in outcome.samples.drain(..) {
        let (leaders, data, load) = (leaders.most, data.most, load.most);
        println!("{second:>6}  {leaders:>7.2}  {data:>4.2}  {load:>8.2}  {operators:>9}");
    }
    println!("{outcome:?}");
    assert_eq!(outcome.failures(goals), [] as [String; 0]);
    assert!(outcome.effort.longest_round_ms <= LONGEST_ROUND_MS, "{:?}", outcome.effort);
}
