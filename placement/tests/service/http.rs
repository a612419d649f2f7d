//! The guarantees of the HTTP API while leaders change. Its formats are tested with a real node, in the system
//! tests.

use bytes::Bytes;
use esker_rpc::proto::esker as wire;
use serde_json::{Value, json};

use crate::server::{Served, error_of, region_message, store_message};
use crate::{bootstrapped, heartbeat, next_command, pair, report, split_at_keys};

#[tokio::test]
async fn any_member_serves_http_reads_and_changes() {
    let (group, _, first, second) = pair().await;
    let path = "/pd/api/v1/config/replicate";
    let changed = second.send("POST", path, json!({ "max-replicas": 5 })).await;
    assert_eq!(changed, (200, Value::Null));
    for pd in [&first, &second] {
        assert_eq!(pd.json(path).await["max-replicas"], 5);
    }
    let (status, refused) = second.send("POST", path, json!({ "max-replicas": 50 })).await;
    assert_eq!((status, &refused["type"]), (400, &json!("INVALID_VALUE")), "{refused}");
    group.elect(2);
    second.server.serving().await;
    assert_eq!(first.json(path).await["max-replicas"], 5, "the next leader knows it");

    // A leader that nobody can reach.
    group.elect(3);
    let (status, refused) = second.send("GET", path, Value::Null).await;
    assert_eq!((status, &refused["type"]), (503, &json!("UNAVAILABLE")), "{refused}");
}

#[tokio::test]
async fn no_http_response_is_sent_after_its_lease_is_lost() {
    let (group, _, mut pd) = bootstrapped().await;
    let (_reports, mut commands) = report(&mut pd, &region_message(2, &[(3, 1)], 1)).await;
    assert_eq!(error_of(&pd.region_of(b"a").await.header), None);
    // Nobody splits, so the response takes its time.
    let asked = pd.send("POST", "/pd/api/v1/regions/split", json!({ "split_keys": ["6D"] }));
    let lost = async {
        next_command(&mut commands).await.expect("a split command");
        group.set_lease(false);
    };
    let ((status, body), ()) = tokio::join!(asked, lost);
    assert_eq!(status, 503, "{body}");
    group.set_lease(true);
    assert_eq!(pd.json("/pd/api/v1/regions/count").await["count"], 1);
}

#[tokio::test]
async fn a_long_list_of_regions_comes_whole() {
    let (_, _, mut pd) = bootstrapped().await;
    // The parts have ids that were given.
    for _ in 0..6 {
        pd.alloc(500).await;
    }
    let keys: Vec<_> = (0..2_500).map(|key| Bytes::from(format!("{key:04}"))).collect();
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &keys, 10);
    let (reports, _commands) = report(&mut pd, &parts[0]).await;
    for part in &parts[1..] {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    while pd.json("/pd/api/v1/regions/count").await["count"] != 2_501 {}
    let body = pd.json("/pd/api/v1/regions").await;
    assert_eq!(body["count"], 2_501);
    let regions = body["regions"].as_array().expect("a list");
    let ids: Vec<_> = regions.iter().map(|region| region["id"].as_u64().unwrap()).collect();
    assert_eq!(ids, parts.iter().map(|part| part.id).collect::<Vec<_>>());
    let (status, refused) =
        pd.send("GET", "/pd/api/v1/regions/key?limit=1000000000", Value::Null).await;
    assert_eq!((status, &refused["type"]), (400, &json!("INVALID_VALUE")), "{refused}");
    assert_eq!(pd.json("/pd/api/v1/regions/key?limit=1200").await["count"], 1_200);
    assert_eq!(pd.json("/pd/api/v1/regions/key?limit=-1&key=0700").await["count"], 1_800);
}

#[tokio::test]
async fn a_range_is_not_replicated_while_a_part_of_it_has_not_reported() {
    let (_, _, mut pd) = bootstrapped().await;
    pd.alloc(100).await;
    let one = json!({ "max-replicas": 1 });
    assert_eq!(pd.send("POST", "/pd/api/v1/config/replicate", one).await.0, 200);
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &[Bytes::from("m")], 10);
    let (reports, _commands) = report(&mut pd, &parts[0]).await;
    let up_to = |end: &str| format!("/pd/api/v1/regions/replicated?startKey=&endKey={end}");
    while pd.json(&up_to("6D")).await != "REPLICATED" {}
    assert_eq!(pd.json(&up_to("")).await, "PENDING");
    reports.send(heartbeat(&pd, &parts[1], 0)).await.unwrap();
    while pd.json(&up_to("")).await != "REPLICATED" {}
}

#[tokio::test]
async fn tools_have_a_store_lead_nothing_while_they_restart_it() {
    let (group, _, mut first, second) = pair().await;
    assert_eq!(first.alloc(3).await, 3);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    let (schedulers, name) = ("/pd/api/v1/schedulers", "evict-leader-scheduler");
    let stores = format!("/pd/api/v1/scheduler-config/{name}/list");
    let is_listed = |body: Value| body.as_array().expect("a list").contains(&json!(name));
    let add = json!({ "name": name, "store_id": 1 });
    for _ in 0..2 {
        assert!(!is_listed(first.json(schedulers).await));
        let (status, nothing) = first.send("GET", &stores, Value::Null).await;
        assert_eq!(status, 404, "{nothing}");
        assert_eq!(first.send("POST", schedulers, add.clone()).await, (200, Value::Null));
        let evicted = first.json(&stores).await;
        assert!(evicted["store-id-ranges"]["1"].is_array(), "{evicted}");
        assert!(is_listed(first.json(schedulers).await));
        let done = first.send("DELETE", &format!("{schedulers}/{name}-1"), Value::Null).await;
        assert_eq!(done, (200, Value::Null));
        let (status, again) =
            first.send("DELETE", &format!("{schedulers}/{name}-1"), Value::Null).await;
        assert_eq!(status, 404, "{again}");
    }
    let config = format!("/pd/api/v1/scheduler-config/{name}");
    let done = first.send("POST", &format!("{config}/config"), add).await;
    assert_eq!(done, (200, Value::Null));
    group.elect(2);
    second.server.serving().await;
    assert!(is_listed(second.json(schedulers).await), "the next leader knows it");
    let done = second.send("DELETE", &format!("{config}/delete/1"), Value::Null).await;
    assert_eq!(done, (200, Value::Null));
    assert!(!is_listed(second.json(schedulers).await));
}

#[tokio::test]
async fn a_silent_store_is_found_by_its_name_and_among_those_that_are_to_stay() {
    let (_, clock, pd) = bootstrapped().await;
    clock.advance_moment(20_000);
    for (query, count) in [
        ("", 1),
        ("?state=0", 1),
        ("?state=0&state=1&state=2", 1),
        ("?state=1&state=2", 0),
        ("?state=Up", 0),
        ("/check?state=disconnected", 1),
    ] {
        let body = pd.json(&format!("/pd/api/v1/stores{query}")).await;
        assert_eq!(body["count"], count, "{query}: {body}");
    }
}

#[tokio::test]
async fn the_copies_to_a_store_and_those_from_it_are_limited_apart() {
    let (_, _, mut pd) = bootstrapped().await;
    let second = pd.alloc(1).await;
    assert_eq!(pd.put_store(store_message(second)).await, None);
    let limits = async || {
        let body = pd.json("/pd/api/v1/stores/limit").await;
        [1, second].map(|store| {
            let limit = &body[store.to_string()];
            (limit["add-peer"].as_f64().unwrap(), limit["remove-peer"].as_f64().unwrap())
        })
    };
    let [(to, from), usual] = limits().await;
    assert_eq!(usual, (to, from));
    let (one, all) = ("/pd/api/v1/store/1/limit", "/pd/api/v1/stores/limit");
    let set = async |path, sent| assert_eq!(pd.send("POST", path, sent).await, (200, Value::Null));
    set(one, json!({ "rate": 5, "type": "add-peer" })).await;
    assert_eq!(limits().await, [(5.0, from), usual]);
    set(one, json!({ "rate": 7, "type": "remove-peer" })).await;
    assert_eq!(limits().await, [(5.0, 7.0), usual]);
    // What is said of all holds for each.
    set(all, json!({ "rate": 0, "type": "add-peer" })).await;
    assert_eq!(limits().await, [(to, 7.0), usual]);
    set(one, json!({ "rate": 0 })).await;
    assert_eq!(limits().await, [usual, usual]);
    for sent in [json!({ "rate": 5, "type": "odd" }), json!({ "rate": 5, "type": 1 }), json!({})] {
        assert_eq!(pd.send("POST", all, sent).await.0, 400);
    }
}

#[tokio::test]
async fn what_a_backup_holds_back_goes_on_afterwards_and_what_was_removed_stays_so() {
    let (_, _, pd) = bootstrapped().await;
    let schedulers = "/pd/api/v1/schedulers";
    let [leaders, regions] = ["leader", "region"].map(|what| format!("balance-{what}-scheduler"));
    let done = (200, Value::Null);
    assert_eq!(pd.send("DELETE", &format!("{schedulers}/{leaders}"), Value::Null).await, done);
    let limits =
        json!({ "schedule.leader-schedule-limit": 0, "schedule.region-schedule-limit": 0 });
    for (seconds, paused) in [(300, json!([regions])), (0, json!([]))] {
        let path = format!("/pd/api/v1/config?ttlSecond={seconds}");
        assert_eq!(pd.send("POST", &path, limits.clone()).await, done);
        assert_eq!(pd.json(&format!("{schedulers}?status=paused")).await, paused);
        assert_eq!(pd.json(&format!("{schedulers}?status=disabled")).await, json!([leaders]));
    }
    let delay = json!({ "delay": 0 });
    assert_eq!(pd.send("POST", &format!("{schedulers}/all"), delay.clone()).await, done);
    assert_eq!(pd.send("POST", &format!("{schedulers}/{leaders}"), delay).await.0, 404);
    let listed = pd.json(schedulers).await;
    assert!(!listed.as_array().expect("a list").contains(&json!(leaders)), "{listed}");
    assert_eq!(pd.send("POST", schedulers, json!({ "name": leaders })).await, done);
    assert_eq!(pd.json(&format!("{schedulers}?status=disabled")).await, json!([]));
}

/// The rules by which placement works: each with its name and how many replicas it wants.
async fn rules(pd: &mut Served) -> Vec<String> {
    let request = wire::RulesRequest { header: pd.header(), with_regions: false };
    let rules = pd.admin.rules(request).await.expect("a response").into_inner().rules;
    let rules = rules.into_iter().filter_map(|state| state.rule);
    let described = rules.map(|rule| {
        let counts: Vec<_> = rule.parts.iter().map(|part| part.count.to_string()).collect();
        format!("{}: {}", rule.name, counts.join(" and "))
    });
    described.collect()
}

#[tokio::test]
async fn rules_of_tools_add_up_and_follow_the_default_and_the_next_leader_knows_them() {
    let (group, _, mut first, mut second) = pair().await;
    assert_eq!(first.alloc(3).await, 3);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    for _ in 0..3 {
        let store = first.alloc(1).await;
        assert_eq!(first.put_store(store_message(store)).await, None);
    }
    let done = (200, Value::Null);
    let (config, bundles) = ("/pd/api/v1/config", "/pd/api/v1/config/placement-rule");
    let mut learner = json!({
        "group_id": "tools",
        "id": "t-71",
        "start_key": "62",
        "end_key": "64",
        "role": "learner",
        "count": 1,
    });
    let rule = format!("{config}/rule");
    assert_eq!(second.send("POST", &rule, learner.clone()).await, done);
    assert_eq!(rules(&mut first).await, ["tools: 3 and 1", "default: 3"]);
    // What holds for all keys changes for those, too.
    assert_eq!(first.send("POST", config, json!({ "max-replicas": 2 })).await, done);
    assert_eq!(rules(&mut first).await, ["tools: 2 and 1", "default: 2"]);
    let shown = first.json(&format!("{config}/rules")).await;
    assert_eq!((&shown[0]["id"], &shown[0]["count"]), (&json!("default"), &json!(2)), "{shown}");
    assert_eq!(first.json(&format!("{config}/rules/key/63")).await, shown);

    // A command does not undo what a tool has made, and a tool shows what a command has.
    let part = wire::RulePart { count: 1, ..Default::default() };
    let of_command = |name: &str, start: &'static str| wire::PlacementRule {
        name: name.to_owned(),
        keys: Some(wire::KeyBounds { start_key: start.into(), end_key: "z".into() }),
        parts: vec![part.clone()],
        ..Default::default()
    };
    for (rule, refusal) in [
        (of_command("tools", "x"), "tools such as `pd-ctl` have made `tools`"),
        (of_command("mine", "c"), "the rule `tools` has some of its keys"),
        (of_command("mine", "x"), ""),
    ] {
        let rule = Some(rule);
        let request = wire::SetRuleRequest { header: first.header(), rule, ..Default::default() };
        let said = first.admin.set_rule(request).await.expect("a response").into_inner().refusal;
        assert!(said.starts_with(refusal) && said.is_empty() == refusal.is_empty(), "{said}");
    }
    let known = ["tools: 2 and 1", "mine: 1", "default: 2"];
    assert_eq!(rules(&mut first).await, known);
    // What a tool reads, it can write.
    let all = first.json(bundles).await;
    assert_eq!(first.send("POST", bundles, all.clone()).await, done);
    assert_eq!(first.json(bundles).await, all);

    group.elect(2);
    second.server.serving().await;
    assert_eq!(rules(&mut second).await, known);
    assert_eq!(second.json(bundles).await, all);
    let lost = format!("{rule}/pd/default");
    let (status, refused) = second.send("DELETE", &lost, Value::Null).await;
    assert_eq!((status, &refused["type"]), (400, &json!("INVALID_VALUE")), "{refused}");
    for _ in 0..2 {
        let gone = second.send("DELETE", &format!("{rule}/tools/t-71"), Value::Null).await;
        assert_eq!(gone, done);
        assert_eq!(rules(&mut second).await, ["mine: 1", "default: 2"]);
    }
    learner["count"] = json!(4);
    let (status, refused) = second.send("POST", &rule, learner).await;
    assert_eq!(status, 400, "there are four stores in all: {refused}");
    assert!(refused["error"].as_str().expect("a text").contains("2 more stores are needed"));
}

#[tokio::test]
async fn what_pd_ctl_and_tiup_set_reads_back_under_the_next_leader() {
    let (group, _, mut first, second) = pair().await;
    assert_eq!(first.alloc(3).await, 3);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    let post = async |path: &str, sent: Value| {
        first.send("POST", &format!("/pd/api/v1/{path}"), sent).await.0
    };
    let mut schedule = json!({
        "leader-schedule-limit": 0,
        "region-schedule-limit": 2_048,
        "replica-schedule-limit": 64,
        "merge-schedule-limit": 16,
        "hot-region-schedule-limit": 4,
        "max-merge-region-keys": 50_000,
        "max-snapshot-count": 3,
        "max-pending-peer-count": 2_147_483_647,
        "low-space-ratio": 0.875,
        "enable-location-replacement": "false",
    });
    for (name, value) in schedule.as_object().unwrap() {
        assert_eq!(post("config", json!({ name: value })).await, 200, "{name}");
    }
    let raised = json!({ "set": { "leader-schedule-limit": 32.0 } });
    assert_eq!(post("config/replication-mode", raised).await, 200);
    schedule["leader-schedule-limit"] = json!(32);
    // The whole configuration comes back edited, twice.
    let mut edited = first.json("/pd/api/v1/config").await;
    edited["schedule"]["max-merge-region-size"] = json!(50);
    assert_eq!(post("config", edited.clone()).await, 200);
    assert_eq!(post("config", edited.clone()).await, 200);
    assert_eq!(first.json("/pd/api/v1/config").await, edited);
    schedule["max-merge-region-size"] = json!(50);
    let [leaders, hot] =
        ["leader", "hot-region"].map(|of| format!("scheduler-config/balance-{of}-scheduler"));
    let of_hot =
        json!({ "src-tolerance-ratio": 1.1, "dst-tolerance-ratio": 1.05, "min-hot-key-rate": 10 });
    assert_eq!(post(&format!("{leaders}/config"), json!({ "batch": 3 })).await, 200);
    assert_eq!(post(&format!("{hot}/config"), of_hot.clone()).await, 200);
    assert_eq!(post("store/1/weight", json!({ "leader": 0, "region": 0 })).await, 200);
    for (path, sent) in [
        ("config", json!({ "max-snapshot-count": 9, "low-space-ratio": 1.5 })),
        ("config", json!({ "leader-schedule-limit": -1 })),
        ("config", json!({ "leader-schedule-limit": 1.5 })),
        ("config", json!({ "low-space-ratio": 0.5, "low-space-permille": 600 })),
        ("config", json!({ "max-merge-region-size": 50, "merge-below-mib": 7 })),
        ("config", json!({ "location-labels": "zone", "replication": { "location-labels": "" } })),
        ("config?ttlSecond=60", json!({ "max-snapshot-count": "many" })),
        (&format!("{leaders}/config"), json!({ "batch": 0 })),
        (&format!("{hot}/config"), json!({ "min-hot-key-rate": 7, "odd": 1 })),
    ] {
        assert_eq!(post(path, sent.clone()).await, 400, "{sent}");
    }
    assert_eq!(post("config?ttlSecond=60", json!({ "max-snapshot-count": 40 })).await, 200);

    group.elect(2);
    second.server.serving().await;
    let weights = json!({ "leader_weight": 0.0, "region_weight": 0.0, "leader_score": 0.0 });
    for (path, part, expected) in [
        ("config", "/schedule", schedule.clone()),
        ("config/schedule", "", schedule),
        (&format!("{leaders}/list"), "", json!({ "batch": 3 })),
        (&format!("{hot}/list"), "", of_hot),
        ("store/1", "/status", weights),
    ] {
        let body = second.json(&format!("/pd/api/v1/{path}")).await;
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(&body.pointer(part).unwrap()[name], value, "{name} in {body}");
        }
    }
}

#[tokio::test]
async fn a_pruned_tombstone_is_in_no_list_and_still_cannot_come_back() {
    let (group, clock, mut first, mut second) = pair().await;
    assert_eq!(first.alloc(4).await, 4);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    assert_eq!(first.put_store(store_message(4)).await, None);
    let done = (200, Value::Null);
    assert_eq!(first.send("POST", "/pd/api/v1/config", json!({ "max-replicas": 1 })).await, done);
    clock.advance_moment(10_000);
    let _streams = report(&mut first, &region_message(2, &[(3, 1)], 1)).await;
    assert_eq!(error_of(&first.region_of(b"a").await.header), None);
    assert_eq!(first.send("DELETE", "/pd/api/v1/store/4?force=true", Value::Null).await, done);
    let all = "/pd/api/v1/stores?state=0&state=1&state=2";
    assert_eq!(first.json(all).await["count"], 2);
    for _ in 0..2 {
        let prune = "/pd/api/v1/stores/remove-tombstone";
        assert_eq!(first.send("DELETE", prune, Value::Null).await, done);
    }

    group.elect(2);
    second.server.serving().await;
    assert_eq!(second.json(all).await["count"], 1);
    assert_eq!(second.send("GET", "/pd/api/v1/store/4", Value::Null).await.0, 404);
    let request = wire::StoreStatesRequest { header: second.header() };
    assert_eq!(second.admin.store_states(request).await.unwrap().into_inner().stores.len(), 1);
    let (kind, _) = second.put_store(store_message(4)).await.expect("it has left");
    assert_eq!(kind, esker_rpc::proto::pdpb::ErrorType::StoreTombstone);
}
