//! Regions, as their leaders report them and clients look them up, and the commands that leaders get.

use bytes::Bytes;
use esker_rpc::members::STREAM_KEEPALIVE_INTERVAL;
use esker_rpc::proto::eraftpb::ConfChangeType;
use esker_rpc::proto::{esker as wire, metapb, pdpb};
use tonic::Code;

use crate::server::{error_of, region_message, store_message};
use crate::{bootstrapped, heartbeat, next_command, pair, report, split_at_keys};

#[tokio::test]
async fn a_lookup_in_a_gap_waits_for_the_heartbeat_and_without_one_is_a_retryable_error() {
    let (_, _, mut pd) = bootstrapped().await;
    let (kind, message) = error_of(&pd.region_of(b"a").await.header).expect("an error");
    assert_eq!(kind, pdpb::ErrorType::RegionNotFound);
    assert!(message.contains("ask again"), "{message}");

    let mut client = pd.client.clone();
    let request = pdpb::GetRegionRequest { header: pd.header(), ..Default::default() };
    let waiting = tokio::spawn(async move { client.get_region(request).await });
    let (_reports, _commands) = report(&mut pd, &region_message(2, &[(3, 1)], 1)).await;
    let response = waiting.await.unwrap().unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    assert_eq!(response.region.unwrap().id, 2);
    assert_eq!(response.leader.unwrap().store_id, 1);
}

#[tokio::test]
async fn a_region_grows_to_three_voters_by_the_commands_on_its_leaders_stream() {
    let (_, _, mut pd) = bootstrapped().await;
    for _ in 0..2 {
        let id = pd.alloc(1).await;
        assert_eq!(pd.put_store(store_message(id)).await, None);
    }
    let mut region = region_message(2, &[(3, 1)], 1);
    let (reports, mut commands) = report(&mut pd, &region).await;
    while region.peers.iter().filter(|peer| peer.role == 0).count() < 3 {
        let command = next_command(&mut commands).await.unwrap();
        assert_eq!(error_of(&command.header), None);
        assert_eq!((command.region_id, command.region_epoch), (2, region.region_epoch));
        assert_eq!(command.target_peer.unwrap().id, 3);
        let changes = command.change_peer_v2.expect("a change of peers").changes;
        assert_eq!(changes.len(), 1, "growing needs no joint change");
        let peer = changes[0].peer.unwrap();
        match changes[0].change_type() {
            ConfChangeType::AddLearnerNode => region.peers.push(peer),
            ConfChangeType::AddNode => {
                let known = region.peers.iter_mut().find(|known| known.id == peer.id);
                known.expect("only a learner is promoted").role = 0;
            }
            ConfChangeType::RemoveNode => panic!("nothing is to be removed: {peer:?}"),
        }
        region.region_epoch.as_mut().unwrap().conf_ver += 1;
        reports.send(heartbeat(&pd, &region, 0)).await.unwrap();
    }
    let stores: Vec<_> = region.peers.iter().map(|peer| peer.store_id).collect();
    assert_eq!(stores, [1, 4, 5]);
    // When the operator is shown as done, the last report has been taken in.
    loop {
        let request = pdpb::GetOperatorRequest { header: pd.header(), region_id: 2 };
        let operator = pd.client.get_operator(request).await.unwrap().into_inner();
        if operator.status() == pdpb::OperatorStatus::Success {
            let text = String::from_utf8(operator.desc.to_vec()).unwrap();
            assert!(text.contains("2 voters where 3 are wanted"), "{text}");
            break;
        }
        tokio::task::yield_now().await;
    }
    let found = pd.region_of(b"any").await;
    assert_eq!(found.region.unwrap().peers.len(), 3);
}

#[tokio::test]
async fn leaders_are_spread_and_a_scatter_that_cannot_be_done_is_refused() {
    let (_, _, mut pd) = bootstrapped().await;
    for _ in 0..2 {
        let id = pd.alloc(1).await;
        assert_eq!(pd.put_store(store_message(id)).await, None);
    }
    assert_eq!(pd.alloc(8).await, 13);
    let mut left = region_message(2, &[(3, 1), (6, 4), (7, 5)], 3);
    left.end_key = "m".into();
    let mut right = region_message(10, &[(11, 1), (12, 4), (13, 5)], 3);
    right.start_key = "m".into();
    let (reports, mut commands) = report(&mut pd, &left).await;
    reports.send(heartbeat(&pd, &right, 0)).await.unwrap();
    let command = next_command(&mut commands).await.unwrap();
    let to = command.transfer_leader.expect("a transfer").peer.unwrap();
    assert_eq!(to.store_id, 4);
    let header = pd.header();
    let request = |region_id| pdpb::ScatterRegionRequest {
        header: header.clone(),
        region_id,
        ..Default::default()
    };
    let busy = pd.client.scatter_region(request(command.region_id)).await.unwrap();
    assert!(error_of(&busy.into_inner().header).is_some());
    let unknown = pd.client.scatter_region(request(99)).await.unwrap();
    let (_, why) = error_of(&unknown.into_inner().header).expect("an error");
    assert!(why.contains("region 99 is not known"), "{why}");
}

#[tokio::test]
async fn the_next_leader_keeps_a_manually_added_replica() {
    let (group, _, mut first, mut second) = pair().await;
    assert_eq!(first.alloc(4).await, 4);
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    assert_eq!(first.put_store(store_message(4)).await, None);
    // So no other command comes.
    let request = pdpb::PutClusterConfigRequest {
        header: first.header(),
        cluster: Some(metapb::Cluster { id: 0, max_peer_count: 1 }),
    };
    let response = first.client.put_cluster_config(request).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    let mut region = region_message(2, &[(3, 1)], 1);
    let (reports, mut commands) = report(&mut first, &region).await;
    assert_eq!(error_of(&first.region_of(b"a").await.header), None);

    let header = first.header();
    let add = |store_id, ticket| wire::ChangeReplicasRequest {
        header: header.clone(),
        region_id: 2,
        changes: Some(wire::ReplicaChanges {
            added: vec![wire::NewReplica { store_id, kind: wire::ReplicaKind::Voter.into() }],
            ..Default::default()
        }),
        ticket,
        wanted: None,
    };
    let refused = first.admin.change_replicas(add(77, 8)).await.unwrap().into_inner();
    assert!(refused.refusal.contains("there is no store 77") && !refused.is_passing, "{refused:?}");
    let two = Some(wire::ReplicaCounts { voters: 2, ..Default::default() });
    for _ in 0..2 {
        let begun = first.admin.change_replicas(add(4, 9)).await.unwrap().into_inner();
        assert_eq!((begun.refusal.as_str(), begun.wanted), ("", two));
    }
    while region.peers.iter().filter(|peer| peer.role == 0).count() < 2 {
        let command = next_command(&mut commands).await.unwrap();
        let changes = command.change_peer_v2.expect("a change of peers").changes;
        let peer = changes[0].peer.unwrap();
        region.peers.retain(|known| known.id != peer.id);
        region.peers.push(peer);
        region.region_epoch.as_mut().unwrap().conf_ver += 1;
        reports.send(heartbeat(&first, &region, 0)).await.unwrap();
    }
    let asked = |ticket| wire::OperatorsRequest { header: header.clone(), region_id: 2, ticket };
    loop {
        let found = first.admin.operators(asked(9)).await.unwrap().into_inner().operators;
        let operator = found.first().expect("it was asked for");
        assert_ne!(operator.state(), wire::OperatorState::GivenUp, "{operator:?}");
        if operator.state() == wire::OperatorState::Done {
            break;
        }
        tokio::task::yield_now().await;
    }

    group.elect(2);
    second.server.serving().await;
    let (_reports, _commands) = report(&mut second, &region).await;
    assert_eq!(error_of(&second.region_of(b"a").await.header), None);
    let response = second.admin.operators(asked(0)).await.unwrap().into_inner();
    assert_eq!((response.operators, response.chosen), (Vec::new(), two));
}

#[tokio::test]
async fn a_new_leader_tells_clients_what_the_last_one_knew_of_a_region_that_nobody_has_reported() {
    let (group, _, mut first, mut second) = pair().await;
    // The parts below have ids that were given.
    first.alloc(100).await;
    assert_eq!(error_of(&first.bootstrap(1, 2, 3).await.header), None);
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &["m".into()], 10);
    let (reports, _commands) = report(&mut first, &parts[0]).await;
    reports.send(heartbeat(&first, &parts[1], 0)).await.unwrap();
    while group.count(b"regions/") < parts.len() {
        tokio::task::yield_now().await;
    }

    group.elect(2);
    second.server.serving().await;
    let (_reports, _commands) = report(&mut second, &parts[1]).await;
    let found = second.region_of(b"a").await;
    assert_eq!((error_of(&found.header), found.region.as_ref()), (None, Some(&parts[0])));
    assert_eq!(found.leader.unwrap().store_id, 1);
    let request = wire::MapFaultsRequest { header: second.header() };
    let faults = second.admin.map_faults(request).await.unwrap().into_inner();
    assert_eq!(error_of(&faults.header), None);
    let hole = wire::KeyBounds { start_key: Bytes::new(), end_key: "m".into() };
    assert_eq!(faults.holes, [hole], "placement itself does not rely on it");
}

#[tokio::test]
async fn a_region_is_merged_when_an_operator_asks_and_its_leader_obeys() {
    let (_, _, mut pd) = bootstrapped().await;
    // One replica is enough here, so that no other command comes.
    let request = pdpb::PutClusterConfigRequest {
        header: pd.header(),
        cluster: Some(metapb::Cluster { id: 0, max_peer_count: 1 }),
    };
    let response = pd.client.put_cluster_config(request).await.unwrap().into_inner();
    assert_eq!(error_of(&response.header), None);
    assert_eq!(pd.alloc(2).await, 5);
    let mut left = region_message(2, &[(3, 1)], 1);
    left.end_key = "m".into();
    let mut right = region_message(4, &[(5, 1)], 1);
    right.start_key = "m".into();
    let (reports, mut commands) = report(&mut pd, &left).await;
    reports.send(heartbeat(&pd, &right, 0)).await.unwrap();
    assert_eq!(error_of(&pd.region_of(b"z").await.header), None);

    let header = pd.header();
    let into = |into_region_id| wire::MergeRegionRequest {
        header: header.clone(),
        region_id: 2,
        into_region_id,
    };
    let progress = wire::MergeProgressRequest { header: header.clone(), region_id: 2 };
    let refused = pd.admin.merge_region(into(77)).await.unwrap().into_inner();
    assert!(refused.refusal.contains("region 77") && !refused.is_passing, "{refused:?}");
    let response = pd.admin.merge_progress(progress.clone()).await.unwrap().into_inner();
    assert_eq!(response.state(), wire::MergeState::Unknown);

    for _ in 0..2 {
        let begun = pd.admin.merge_region(into(4)).await.unwrap().into_inner();
        assert_eq!((error_of(&begun.header), begun.refusal.as_str()), (None, ""));
    }
    let command = next_command(&mut commands).await.unwrap();
    let target = command.merge.and_then(|merge| merge.target).expect("a merge command");
    assert_eq!((command.region_id, command.region_epoch, target.id), (2, left.region_epoch, 4));
    let response = pd.admin.merge_progress(progress.clone()).await.unwrap().into_inner();
    assert_eq!(response.state(), wire::MergeState::Running);

    right.start_key = Bytes::new();
    right.region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 3 });
    let whole = heartbeat(&pd, &right, 0);
    let whole = pdpb::RegionHeartbeatRequest { esker_absorbed: vec![2], ..whole };
    reports.send(whole).await.unwrap();
    while pd.region_of(b"a").await.region.as_ref() != Some(&right) {}
    let response = pd.admin.merge_progress(progress).await.unwrap().into_inner();
    assert_eq!(response.state(), wire::MergeState::Done);
}

#[tokio::test]
async fn a_split_gets_fresh_ids_and_a_stale_one_is_refused() {
    let (_, _, mut pd) = bootstrapped().await;
    let mut region = region_message(2, &[(3, 1)], 1);
    region.region_epoch.as_mut().unwrap().version = 4;
    let (_reports, _commands) = report(&mut pd, &region).await;
    assert_eq!(error_of(&pd.region_of(b"a").await.header), None);
    let header = pd.header();
    let request = |region: &metapb::Region| pdpb::AskBatchSplitRequest {
        header: header.clone(),
        region: Some(region.clone()),
        split_count: 3,
        ..Default::default()
    };
    let response = pd.client.ask_batch_split(request(&region)).await.unwrap();
    let mut ids: Vec<_> = response
        .into_inner()
        .ids
        .into_iter()
        .flat_map(|id| std::iter::once(id.new_region_id).chain(id.new_peer_ids))
        .collect();
    assert_eq!(ids.len(), 6);
    assert!(ids.iter().all(|id| *id > 3));
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 6, "all different");

    region.region_epoch.as_mut().unwrap().version = 3;
    let stale = pd.client.ask_batch_split(request(&region)).await.unwrap();
    assert!(error_of(&stale.into_inner().header).is_some());
}

#[tokio::test]
async fn a_leader_says_on_every_stream_that_it_leads_while_its_lease_holds() {
    let (group, _, mut pd) = bootstrapped().await;
    let (_reports, mut commands) = report(&mut pd, &region_message(2, &[(3, 1)], 1)).await;
    for _ in 0..3 {
        let keepalive = commands.message().await.unwrap().expect("a keepalive");
        assert_eq!(error_of(&keepalive.header), None);
        assert_eq!(keepalive.region_id, 0);
    }
    group.set_lease(false);
    // One keepalive may be in flight.
    let mut late = 0;
    while let Ok(Ok(Some(_))) =
        tokio::time::timeout(3 * STREAM_KEEPALIVE_INTERVAL, commands.message()).await
    {
        late += 1;
    }
    assert!(late <= 1, "{late} keepalives without a lease");
    group.set_lease(true);
    assert_eq!(commands.message().await.unwrap().expect("a keepalive").region_id, 0);
}

#[tokio::test]
async fn the_end_of_a_leader_term_ends_its_streams() {
    let (group, _, mut first, _second) = pair().await;
    assert_eq!(first.alloc(3).await, 3);
    first.bootstrap(1, 2, 3).await;
    let (_reports, mut commands) = report(&mut first, &region_message(2, &[(3, 1)], 1)).await;
    assert_eq!(error_of(&first.region_of(b"a").await.header), None);
    group.elect(2);
    let ended = next_command(&mut commands).await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable);
}

#[tokio::test]
async fn a_scan_too_large_for_one_response_is_refused_and_not_truncated() {
    const MAX_SCAN_REGIONS: usize = 16_384;
    let (_, _, mut pd) = bootstrapped().await;
    pd.alloc(20_000).await;
    let keys: Vec<Bytes> =
        (0..MAX_SCAN_REGIONS).map(|number| format!("{number:05}").into()).collect();
    let parts = split_at_keys(&region_message(2, &[(3, 1)], 1), &keys, 10);
    let (reports, _commands) = report(&mut pd, &parts[0]).await;
    for part in &parts[1..] {
        reports.send(heartbeat(&pd, part, 0)).await.unwrap();
    }
    // The last one is heard of last.
    while error_of(&pd.region_of(b"z").await.header).is_some() {}
    let mut client = pd.client.clone();
    for (start, limit, found) in [
        ("", 0, None),
        ("", 1_000_000_000, None),
        ("", MAX_SCAN_REGIONS as i32, Some(MAX_SCAN_REGIONS)),
        ("00000", 0, Some(MAX_SCAN_REGIONS)),
        ("16380", 1_000_000_000, Some(4)),
    ] {
        let (header, start_key) = (pd.header(), start.into());
        let request = pdpb::ScanRegionsRequest { header, start_key, limit, ..Default::default() };
        let response = client.scan_regions(request).await.unwrap().into_inner();
        let refusal = error_of(&response.header).map(|(kind, _)| kind);
        let expected = found.map_or((0, Some(pdpb::ErrorType::InvalidValue)), |all| (all, None));
        assert_eq!((response.regions.len(), refusal), expected, "{limit} from `{start}`");
    }
}
