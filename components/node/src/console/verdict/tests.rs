//! Tests of the verdict: which facts lead to which problems and remedies.

use super::*;
use crate::console::status::UnfinishedRestore;

fn cluster(stores: u64) -> (Status, Context) {
    let member = |id: u64| Member {
        name: format!("placement-{id}"),
        address: format!("m{id}:2379"),
        responds: true,
        is_waiting: false,
        leads: id == 1,
    };
    let store = |id| Store { id, address: format!("s{id}:2379"), ..Store::default() };
    let status = Status {
        members: (1..=3).map(member).collect(),
        stores: (1..=stores).map(store).collect(),
        regions: Some(RegionCounts { total: 100_000, ..RegionCounts::default() }),
        ..Status::default()
    };
    (status, Context { max_replicas: 3, stores_ever: stores as usize, ..Context::default() })
}

#[test]
fn a_notice_leaves_the_cluster_healthy() {
    let (mut status, context) = cluster(1);
    status.regions.as_mut().expect("it has a leader").under_replicated = 100_000;
    let status = judge(status, &context);
    assert_eq!(status.summary, "The cluster is healthy: 1 store serves 100,000 regions.");
    assert_eq!(status.problems[0].kind, "few_stores");
}

#[test]
fn a_notice_of_disk_space_says_how_little_is_free() {
    let (mut status, context) = cluster(3);
    for (store, available) in status.stores.iter_mut().zip([9_900, 10_000, 7_500]) {
        (store.capacity, store.available) = (100_000, available);
    }
    assert_eq!(
        judge(status, &context).problems[0].message,
        "stores 1 and 3 are running out of disk space, the fullest with 7 % free"
    );
}

#[test]
fn the_gravest_problem_decides_and_its_command_reaches_the_cluster() {
    let (mut status, context) = cluster(3);
    status.stores[1].state = StoreState::Unreachable;
    let degraded = judge(status.clone(), &context);
    assert_eq!(degraded.summary, "The cluster is degraded: store 2 does not respond.");
    status.stores[2].state = StoreState::Down;
    status.regions.as_mut().expect("it has a leader").unavailable = 7;
    let status = judge(status, &context);
    assert_eq!(status.verdict, Verdict::Unavailable);
    let command = "esker region recover --lost-stores 2,3 --placement m1:2379";
    assert_eq!(status.problems[0].command.as_deref(), Some(command));
    assert_eq!(status.problems[1].message, "stores 2 and 3 do not respond");
    assert!(!status.problems[1].remedy.contains("--replace"), "its data may be the last copy");
}

#[test]
fn a_missing_replica_is_explained_by_a_repair_a_silent_store_or_the_rules() {
    let (mut status, mut context) = cluster(3);
    let regions = status.regions.as_mut().expect("it has a leader");
    // These operators only transfer leaders, which repairs nothing.
    (regions.under_replicated, regions.operators) = (215, 5);
    let problem = |context: &Context| judge(status.clone(), context).problems.remove(0);
    assert!(problem(&context).remedy.starts_with("No repair runs."));
    context.is_repairing = true;
    assert!(problem(&context).remedy.starts_with("Placement is adding replicas."));
    // Too few stores do not excuse it.
    (context.reported_down, context.max_replicas) = (vec![3], 5);
    let silent = problem(&context);
    assert_eq!(
        silent.message,
        "215 regions lack a replica, and store 3 does not respond to leaders"
    );
    assert_eq!(silent.command.as_deref(), Some("esker store show 3 --placement m1:2379"));
}

#[test]
fn a_node_that_is_not_trusted_is_not_taken_for_one_that_has_stopped() {
    let (mut status, mut context) = cluster(3);
    (status.stores[1].state, status.members[2].responds) = (StoreState::Disconnected, false);
    status.members[2].address.clone_from(&status.stores[1].address);
    context.certificates.untrusted = vec![("s2:2379".into(), "it expired".into())];
    context.certificates.expiring = vec![("s1:2379".into(), 1 << 30), ("s3:2379".into(), 9)];
    let problems = judge(status.clone(), &context).problems;
    assert_eq!(
        problems.iter().map(|problem| &problem.message).collect::<Vec<_>>(),
        [
            "the node at s2:2379 is not trusted: it expired",
            "the certificate of s3:2379, or its CA, expires in 1 minute, and 1 other soon after"
        ]
    );
    status.regions.as_mut().expect("it has a leader").unavailable = 7;
    let without_leader =
        Status { regions: None, members: vec![status.members[2].clone()], ..status.clone() };
    for status in [status, without_leader].map(|status| judge(status, &context)) {
        assert!(status.summary.starts_with("The cluster is unavailable: the node at s2"));
        assert!(status.problems.iter().all(|problem| problem.command.is_none()), "no recovery");
    }
}

#[test]
fn an_election_is_told_from_a_lost_quorum() {
    let (mut status, context) = cluster(3);
    status.regions = None;
    (status.members[0].responds, status.members[0].leads) = (false, false);
    assert_eq!(judge(status.clone(), &context).problems[0].kind, "no_leader");
    status.members[1].responds = false;
    let problem = &judge(status, &context).problems[0];
    assert_eq!(problem.message, "placement has no quorum, because 1 of 3 members responds");
    assert!(problem.remedy.starts_with("Start the members at m1:2379 and m2:2379."));
}

#[test]
fn holes_are_a_failure_only_when_the_leader_has_had_time() {
    let (mut status, context) = cluster(3);
    status.regions.as_mut().expect("it has a leader").holes = 1;
    assert_eq!(judge(status.clone(), &context).verdict, Verdict::Unavailable);
    let context = Context { is_learning: true, ..context };
    assert_eq!(judge(status, &context).verdict, Verdict::Degraded);
}

#[test]
fn lists_are_bounded_and_names_are_safe_to_paste() {
    assert_eq!(named((1..=9).map(|it: u8| it.to_string())), "1, 2, 3, 4 and 5 more");
    assert_eq!(count(1_234_567, "", "keys"), "1,234,567 keys");
    assert_eq!(quoted("a'; b"), r"'a'\''; b'");
}

fn kinds_and_commands(status: &Status) -> Vec<(&str, Option<&str>)> {
    let problems = status.problems.iter();
    problems
        .map(|it| {
            let command = it.command.as_deref();
            (it.kind.as_str(), command.map(|it| it.trim_end_matches(" --placement m1:2379")))
        })
        .collect()
}

#[test]
fn a_removal_that_cannot_proceed_is_a_warning_with_its_reason() {
    let (mut status, context) = cluster(3);
    (status.stores[2].state, status.stores[2].is_leaving) = (StoreState::Draining, true);
    let proceeding = judge(status.clone(), &context);
    assert_eq!(proceeding.verdict, Verdict::Healthy);
    assert_eq!(kinds_and_commands(&proceeding), [("draining", Some("esker store show 3"))]);

    status.stores[2].stranded_region = Some(8);
    let blocked = judge(status.clone(), &context);
    assert_eq!(
        blocked.summary,
        "The cluster is degraded: store 3 cannot be removed, because no other store can take its \
         replica of region 8."
    );
    let cancel = ("drain_blocked", Some("esker store drain 3 --cancel"));
    assert_eq!(kinds_and_commands(&blocked), [cancel]);

    status.stores[2].state = StoreState::Disconnected;
    assert_eq!(kinds_and_commands(&judge(status, &context)), [("store_silent", None), cancel]);
}

#[test]
fn a_store_is_offered_for_removal_only_if_its_replicas_can_go_elsewhere() {
    for (count, stranded_region, can_finish) in
        [(3, None, false), (4, Some(8), false), (4, None, true)]
    {
        let (mut status, context) = cluster(count);
        let command = |text| can_finish.then_some(text);
        (status.stores[0].is_slow, status.stores[0].stranded_region) = (true, stranded_region);
        let slow = judge(status.clone(), &context);
        assert_eq!(kinds_and_commands(&slow), [("disk_slow", command("esker store drain 1"))]);

        status.stores[0].state = StoreState::Disconnected;
        status.regions.as_mut().expect("it has a leader").under_replicated = 5;
        let silent = judge(status, &context);
        assert_eq!(
            kinds_and_commands(&silent),
            [
                ("store_silent", command("esker store remove 1")),
                ("under_replicated", command("esker operator list"))
            ]
        );
        assert_eq!(silent.problems[0].remedy.contains("Placement replaces"), can_finish);
    }
}

#[test]
fn a_cluster_that_repairs_nothing_is_not_healthy() {
    let (status, context) = cluster(4);
    let status = judge(status, &Context { are_repairs_off: true, ..context });
    assert_eq!(
        (status.verdict, status.problems[0].kind.as_str()),
        (Verdict::Degraded, "repairs_off")
    );
}

#[test]
fn a_majority_on_one_host_is_a_warning_where_a_third_host_could_end_it() {
    let (status, mut context) = cluster(4);
    context.misplaced.majorities.insert("db-1".to_owned(), 8);
    for (host_count, verdict) in [(2, Verdict::Healthy), (3, Verdict::Degraded)] {
        context.misplaced.host_count = host_count;
        let status = judge(status.clone(), &context);
        let message = "8 regions have a majority of voters on one host (db-1)";
        assert_eq!((status.verdict, status.problems[0].message.as_str()), (verdict, message));
    }
}

#[test]
fn the_clock_that_is_furthest_off_is_named_first() {
    let (status, mut context) = cluster(3);
    context.clock_skews = vec![("s1:2379".to_owned(), -5_000)];
    let behind = judge(status.clone(), &context).summary;
    assert_eq!(behind, "The cluster is degraded: the clock of s1:2379 is 5 seconds behind.");
    context.clock_skews.push(("s2:2379".to_owned(), 7_200_000));
    assert_eq!(
        judge(status, &context).problems[0].message,
        "the clock of s2:2379 is 2 hours ahead, and the time is also wrong at s1:2379"
    );
}

#[test]
fn an_unfinished_restore_says_whether_its_keys_are_refused() {
    let (mut status, context) = cluster(3);
    for is_fenced in [false, true] {
        status.unfinished_restores = vec![UnfinishedRestore { is_fenced, ..Default::default() }];
        let status = judge(status.clone(), &context);
        assert_eq!(status.verdict, Verdict::Degraded);
        assert_eq!(status.problems[0].remedy.contains("Stores refuse its keys"), is_fenced);
    }
}
