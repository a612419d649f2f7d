//! Stores that leave, and what operators set of stores and rules.

use std::time::Duration;

use esker_rpc::proto::metapb::StoreLabel;
use esker_rpc::proto::{esker as wire, metapb, pdpb};

use super::server::{Served, error_of, region_message, store_message};
use super::{bootstrapped, pair, report};

/// A store says that it lives and has nothing.
async fn heartbeat(pd: &mut Served, store_id: u64) -> Option<(pdpb::ErrorType, String)> {
    let stats = Some(pdpb::StoreStats { store_id, ..Default::default() });
    let heartbeat = pdpb::StoreHeartbeatRequest { header: pd.header(), stats };
    error_of(&pd.client.store_heartbeat(heartbeat).await.unwrap().into_inner().header)
}

/// Has a store emptied. Returns why that is not done.
async fn drain(pd: &mut Served, store_id: u64) -> String {
    let how = wire::Retirement::Drain.into();
    let request =
        wire::RetireStoreRequest { header: pd.header(), store_id, how, successor_store_id: 0 };
    pd.admin.retire_store(request).await.unwrap().into_inner().refusal
}

#[tokio::test]
async fn a_store_that_was_drained_is_told_to_go_and_its_address_is_free() {
    let (_, clock, mut pd) = bootstrapped().await;
    // One replica is enough here, so that no command comes.
    let request = pdpb::PutClusterConfigRequest {
        header: pd.header(),
        cluster: Some(metapb::Cluster { id: 0, max_peer_count: 1 }),
    };
    pd.client.put_cluster_config(request).await.unwrap();
    let (_reports, _commands) = report(&mut pd, &region_message(2, &[(3, 1)], 1)).await;
    assert_eq!(error_of(&pd.region_of(b"a").await.header), None);
    let refused = drain(&mut pd, 1).await;
    assert!(refused.starts_with("no other store is available"), "{refused}");

    let second = pd.alloc(1).await;
    assert_eq!(pd.put_store(store_message(second)).await, None);
    assert_eq!(heartbeat(&mut pd, second).await, None);
    for _ in 0..2 {
        assert_eq!(drain(&mut pd, second).await, "");
    }
    let refused = drain(&mut pd, 1).await;
    assert!(refused.starts_with("no other store is available"), "{refused}");
    let (kind, _) = loop {
        clock.advance_moment(1);
        match heartbeat(&mut pd, second).await {
            Some(received) => break received,
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    assert_eq!(kind, pdpb::ErrorType::StoreTombstone);
    let (kind, _) = pd.put_store(store_message(second)).await.expect("it has left");
    assert_eq!(kind, pdpb::ErrorType::StoreTombstone);
    let third = pd.alloc(1).await;
    let address = store_message(second).address;
    assert_eq!(pd.put_store(metapb::Store { address, ..store_message(third) }).await, None);
}

/// A rule for one voter, on stores of a zone.
fn rule(name: &str, start: &'static str, zone: &str) -> Option<wire::PlacementRule> {
    let on = wire::LabelConstraint {
        key: "zone".to_owned(),
        test: wire::LabelTest::In.into(),
        values: vec![zone.to_owned()],
    };
    let kind = wire::ReplicaKind::Voter.into();
    Some(wire::PlacementRule {
        name: name.to_owned(),
        keys: Some(wire::KeyBounds { start_key: start.into(), end_key: "m".into() }),
        parts: vec![wire::RulePart { kind, count: 1, on: vec![on] }],
        ..Default::default()
    })
}

#[tokio::test]
async fn the_next_leader_knows_the_rules_and_what_was_set_of_stores() {
    let (group, _, mut first, mut second) = pair().await;
    assert_eq!(first.alloc(4).await, 4);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    let started = StoreLabel { key: "zone".to_owned(), value: "a".to_owned() };
    let store = metapb::Store { labels: vec![started], ..store_message(4) };
    assert_eq!(first.put_store(store.clone()).await, None);

    let label = StoreLabel { key: "zone".to_owned(), value: "b".to_owned() };
    let labels = vec![label.clone()];
    let request =
        wire::SetStoreRequest { header: first.header(), store_id: 4, labels, ..Default::default() };
    assert_eq!(first.admin.set_store(request).await.unwrap().into_inner().refusal, "");
    // What an operator has set outlives the store's next start.
    assert_eq!(first.put_store(store).await, None);

    for (rule, refusal) in [
        (rule("eu", "a", "b"), ""),
        (rule("us", "b", "b"), "the rule `eu` has some of its keys"),
        (rule("eu", "a", "a"), "1 more store with zone=a is needed for 1 voter, and there is none"),
    ] {
        let request = wire::SetRuleRequest { header: first.header(), rule, ..Default::default() };
        let said = first.admin.set_rule(request).await.unwrap().into_inner().refusal;
        assert!(said.starts_with(refusal) && said.is_empty() == refusal.is_empty(), "{said}");
    }

    group.elect(2);
    second.server.serving().await;
    let request = wire::RulesRequest { header: second.header(), with_regions: true };
    let rules = second.admin.rules(request).await.unwrap().into_inner().rules;
    let names = rules.iter().map(|state| state.rule.as_ref().map(|rule| rule.name.as_str()));
    assert_eq!(names.collect::<Vec<_>>(), [Some("eu"), Some("default")]);
    assert_eq!(rules[0].rule, rule("eu", "a", "b"));
    let request = wire::StoreStatesRequest { header: second.header() };
    let states = second.admin.store_states(request).await.unwrap().into_inner().stores;
    let store = states.iter().filter_map(|state| state.store.as_ref()).find(|store| store.id == 4);
    assert_eq!(store.expect("it is known").labels, [label]);
}
