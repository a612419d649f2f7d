//! Members of the placement driver as processes that are frozen (SIGSTOP), killed, replaced, added and
//! removed. A frozen process still has its sockets, so no connection breaks, and nothing responds. Neither
//! new clients nor those that are connected already may wait for it.
//!
//! `ESKER_TEST_SCALE` multiplies how often the leader is killed in a row.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod clocks;
mod forwarding;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, Nodes};
use crate::common::http::metric;
use crate::common::load;
use crate::common::process::{self, MAX_WAIT};
use crate::common::{eventually, undisturbed};
use esker_client::{AdminClient, KvClient, PlacementClient};
use esker_rpc::proto::etcdserverpb::cluster_client::ClusterClient;
use esker_rpc::proto::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest, kv_client};
use esker_rpc::proto::pdpb::GetMembersRequest;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use futures_util::future::try_join_all;
use serde_json::Value;
use tikv_client::RawClient;
use tokio::task::JoinHandle;

const MEMBERS: usize = 3;
const STORES: usize = 3;
const REGIONS: u64 = 4;

/// How long a client may wait for anything while one member is frozen or gone, an election
/// included.
const MAX_LATENCY: Duration = Duration::from_secs(3);

/// How often the leader is killed in a row at scale 1, and which of these also lose their
/// directories and are replaced: every tenth, from the second on.
const KILLS: usize = 3;
const KILLS_PER_REPLACEMENT: usize = 10;

/// Describes `members` nodes that are placement members only, followed by three that are stores only.
fn dedicated(members: usize) -> Nodes {
    let mut nodes = Nodes::new(members + STORES, members);
    for (number, node) in nodes.iter_mut().enumerate() {
        node.add_args(&["--roles", if number < members { "placement" } else { "store" }]);
    }
    nodes
}

/// A cluster of [`dedicated`] nodes, and the checks of its placement members.
struct Placed {
    cluster: Cluster,
}

impl Placed {
    async fn start() -> Self {
        Placed::of(dedicated(MEMBERS)).await
    }

    async fn of(nodes: Nodes) -> Self {
        let cluster = Cluster::of(nodes).await;
        cluster.operator.split(load::split_keys(REGIONS), STORES, MAX_WAIT).await;
        let placed = Placed { cluster };
        // A majority has done all this, while the last member may still be starting.
        for member in 0..placed.members().len() {
            eventually("the member serves", MAX_WAIT, async || placed.leader_says(member).await)
                .await;
        }
        placed
    }

    /// The addresses of the members.
    fn members(&self) -> &[String] {
        &self.cluster.nodes[0].join
    }

    /// The member that leads, and one that follows.
    fn leader(&self) -> (usize, usize) {
        let leader = self.cluster.placement_leader();
        (leader, (leader + 1) % self.members().len())
    }

    fn another(&self, than: usize) -> String {
        self.cluster.nodes[(than + 1) % self.members().len()].address.clone()
    }

    /// The leader's address, as one member reports it.
    async fn leader_says(&self, member: usize) -> Result<String, String> {
        let address = format!("http://{}", self.cluster.nodes[member].address);
        let mut client = PdClient::connect(address).await.map_err(|error| error.to_string())?;
        let response = client
            .get_members(GetMembersRequest::default())
            .await
            .map_err(|status| status.to_string())?
            .into_inner();
        let leader = response.leader.ok_or("no leader")?;
        Ok(leader.client_urls[0].trim_start_matches("http://").to_owned())
    }

    /// Lets clients of every kind work at the same time. Some know only a member that is well,
    /// others also the victim. `what` is printed beside the figures.
    async fn everybody_gets_on(&self, what: &str, victim: usize) {
        let well = self.another(victim);
        let endpoints = vec![self.cluster.nodes[victim].address.clone(), well.clone()];
        let placement = self.cluster.operator.placement();
        let keys = load::probe_keys(REGIONS);
        let a_tikv_client = async {
            let client = RawClient::new(vec![well.as_str()]).await.map_err(said)?;
            client.put("tikv".to_owned(), what.to_owned()).await.map_err(said)?;
            let value = client.get("tikv".to_owned()).await.map_err(said)?;
            assert_eq!(value.as_deref(), Some(what.as_bytes()));
            Ok(())
        };
        let a_command = async {
            let arguments = ["kv", "put", "command", "value", "--placement", well.as_str()];
            let finished = process::run(&arguments).await;
            if finished.status.success() { Ok(()) } else { Err(finished.errors) }
        };
        let a_new_client = async {
            let placement = PlacementClient::connect(endpoints).await.map_err(said)?;
            KvClient::new(placement, []).put("new", what.to_owned()).await.map_err(said)
        };
        let cached = async {
            let writes =
                keys.iter().map(|key| self.cluster.operator.kv().put(key.clone(), what.to_owned()));
            try_join_all(writes).await.map(|_| ()).map_err(said)
        };
        let uncached = async {
            let client = KvClient::new(placement.clone(), []);
            let writes = keys.iter().map(|key| client.put(key.clone(), what.to_owned()));
            try_join_all(writes).await.map(|_| ()).map_err(said)
        };
        let timestamps = async { placement.tso(1).await.map(|_| ()).map_err(said) };
        let took = tokio::join!(
            timed(a_tikv_client),
            timed(a_command),
            timed(a_new_client),
            timed(cached),
            timed(uncached),
            timed(timestamps),
        );
        let took = [
            ("a new tikv-client", took.0),
            ("esker kv put", took.1),
            ("a new client", took.2),
            ("cached regions", took.3),
            ("uncached regions", took.4),
            ("a timestamp", took.5),
        ];
        for (who, (took, outcome)) in &took {
            println!("{what}: {who}: {took:?}");
            assert_eq!(outcome, &Ok(()), "{what}: {who}");
        }
        for (who, (took, _)) in &took {
            assert!(*took < MAX_LATENCY, "{what}: {who} took {took:?}");
        }
    }

    /// A member that was killed comes back: with its directory, or replaced.
    async fn bring_back(&mut self, member: usize, is_replaced: bool) {
        let join = self.members().to_vec();
        let back = &mut self.cluster.nodes[member];
        if is_replaced {
            std::fs::remove_dir_all(&back.data_dir).expect("a directory");
        }
        back.start();
        let address = back.address.clone();
        if is_replaced {
            let placement = join.join(",");
            let known = command("members", &placement).await.expect("placement responds");
            let name = name_of(&known, &address);
            eventually("the member is replaced", MAX_WAIT, async || {
                command(&format!("replace {name}"), &placement).await
            })
            .await;
        }
        self.follows(member).await;
    }

    /// Waits until a member that was away follows the others' leader.
    async fn follows(&self, member: usize) {
        let (leader, _) = self.leader();
        eventually("the member is back", MAX_WAIT, async || {
            let says = self.leader_says(member).await?;
            if says == self.cluster.nodes[leader].address { Ok(()) } else { Err(says) }
        })
        .await;
    }
}

/// Clients that draw timestamps all the time. None may come twice, or be smaller than one that anybody had
/// before it was asked for.
struct Draws {
    is_over: Arc<AtomicBool>,
    drawing: Vec<JoinHandle<Drawn>>,
}

#[derive(Default)]
struct Drawn {
    given: Vec<Range<u64>>,
    /// The longest that one of them took.
    longest: Duration,
}

impl Draws {
    fn start(placement: &PlacementClient) -> Self {
        let (is_over, highest) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let drawing = [1, 7, 500].map(|count| {
            tokio::spawn(draw(placement.clone(), count, is_over.clone(), highest.clone()))
        });
        Draws { is_over, drawing: drawing.into() }
    }

    /// Ends them, and returns the longest that anybody waited.
    async fn stop(self) -> Duration {
        self.is_over.store(true, Ordering::SeqCst);
        let mut all = Drawn::default();
        for drawing in self.drawing {
            let drawn = drawing.await.expect("timestamps go on, and forward");
            all.longest = all.longest.max(drawn.longest);
            all.given.extend(drawn.given);
        }
        all.given.sort_by_key(|given| given.start);
        let twice = all.given.windows(2).find(|pair| pair[1].start < pair[0].end);
        assert!(twice.is_none(), "given twice: {twice:?}");
        println!("{} times timestamps, the slowest in {:?}", all.given.len(), all.longest);
        all.longest
    }
}

async fn draw(
    placement: PlacementClient,
    count: u32,
    is_over: Arc<AtomicBool>,
    highest: Arc<AtomicU64>,
) -> Drawn {
    const PAUSE: Duration = Duration::from_millis(2);
    let mut drawn = Drawn::default();
    while !is_over.load(Ordering::SeqCst) {
        let (before, asked) = (highest.load(Ordering::SeqCst), Instant::now());
        let last = placement.tso(count).await.expect("a timestamp").0;
        drawn.longest = drawn.longest.max(asked.elapsed());
        let given = last + 1 - u64::from(count)..last + 1;
        assert!(given.start > before, "{given:?} after {before}");
        highest.fetch_max(last, Ordering::SeqCst);
        drawn.given.push(given);
        tokio::time::sleep(PAUSE).await;
    }
    drawn
}

/// Runs `esker placement` with these words, and returns what it prints, or its refusal.
async fn command(words: &str, placement: &str) -> Result<Value, String> {
    let mut arguments = vec!["placement"];
    arguments.extend(words.split(' '));
    arguments.extend(["--json", "--placement", placement]);
    let finished = process::run(&arguments).await;
    if finished.status.success() {
        serde_json::from_str(&finished.output).map_err(said)
    } else {
        Err(finished.errors)
    }
}

/// The name of the member at an address, as `esker placement members` lists it.
fn name_of(members: &Value, address: &str) -> String {
    let mut members = members.as_array().expect("a list").iter();
    let found = members.find(|member| member["addresses"][0] == address);
    found.expect("it is a member")["name"].as_str().expect("a name").to_owned()
}

fn said(error: impl std::fmt::Display) -> String {
    error.to_string()
}

async fn timed(event: impl Future<Output = Result<(), String>>) -> (Duration, Result<(), String>) {
    let started = Instant::now();
    // A hang is distinguished from slowness, and both fail the test.
    let outcome = tokio::time::timeout(MAX_WAIT, event).await;
    (started.elapsed(), outcome.unwrap_or_else(|_| Err("it hangs".to_owned())))
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_waits_for_a_placement_member_that_is_frozen_or_killed() {
    let _lock = undisturbed().await;
    let mut placed = Placed::start().await;
    let placement = placed.cluster.operator.placement().clone();
    placed.everybody_gets_on("all are well", 0).await;

    let (_, follower) = placed.leader();
    placed.cluster.nodes[follower].process().freeze().await;
    placed.everybody_gets_on("a follower is frozen", follower).await;
    placed.cluster.nodes[follower].process().thaw().await;
    placed.follows(follower).await;

    // A member that is paused is told to lead. The leader has revoked its lease for that.
    let (_, transferee) = placed.leader();
    let address = placed.cluster.nodes[transferee].address.clone();
    let name = name_of(&command("members", &address).await.expect("it responds"), &address);
    placed.cluster.nodes[transferee].process().freeze().await;
    let _ = AdminClient::new(placement.clone()).transfer_placement_leader(&name).await;
    placement.tso(1).await.expect("somebody leads, and under a lease");
    placed.cluster.nodes[transferee].process().thaw().await;
    placed.follows(transferee).await;

    let (frozen, _) = placed.leader();
    let before = placement.tso(1).await.expect("a timestamp");
    placed.cluster.nodes[frozen].process().freeze().await;
    placed.everybody_gets_on("the leader is frozen", frozen).await;
    let (leader, _) = placed.leader();
    assert_ne!(leader, frozen, "somebody else leads");
    let after = placement.tso(1).await.expect("a timestamp");
    placed.cluster.nodes[frozen].process().thaw().await;
    // When it wakes, it believes that it leads. It must not respond so, and no client may return to
    // it.
    let says = placed.leader_says(frozen).await.expect("it responds");
    assert_eq!(says, placed.cluster.nodes[leader].address);
    placed.everybody_gets_on("the old leader is back", frozen).await;
    assert_eq!(placed.leader().0, leader, "the clients stay where they are");
    let last = placement.tso(1).await.expect("a timestamp");
    let order = [before, after, last];
    assert!(order.is_sorted(), "{order:?}");
    placed.follows(frozen).await;

    let (killed, _) = placed.leader();
    placed.cluster.nodes[killed].kill().await;
    placed.everybody_gets_on("the leader is killed", killed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_go_on_and_never_come_twice_however_often_the_leader_is_killed_or_replaced() {
    let _lock = undisturbed().await;
    let kills = esker_testing::scaled(KILLS);
    let mut placed = Placed::start().await;
    let draws = Draws::start(placed.cluster.operator.placement());
    for kill in 0..kills {
        let (leader, _) = placed.leader();
        placed.cluster.nodes[leader].kill().await;
        placed.everybody_gets_on(&format!("kill {}", kill + 1), leader).await;
        placed.bring_back(leader, kill % KILLS_PER_REPLACEMENT == 1).await;
    }
    let longest = draws.stop().await;
    assert!(longest < MAX_LATENCY, "a timestamp took {longest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn five_members_go_on_without_their_leader_and_another_one() {
    const FIVE: usize = 5;
    let _lock = undisturbed().await;
    let mut placed = Placed::of(dedicated(FIVE)).await;
    for member in 0..FIVE {
        placed.follows(member).await;
    }
    let draws = Draws::start(placed.cluster.operator.placement());
    placed.everybody_gets_on("all five are well", 0).await;
    let (leader, _) = placed.leader();
    // New clients ask the member after the leader. So the one before it goes.
    let other = (leader + FIVE - 1) % FIVE;
    placed.cluster.nodes[other].kill().await;
    placed.cluster.nodes[leader].kill().await;
    placed.everybody_gets_on("two of five are killed", leader).await;
    let longest = draws.stop().await;
    assert!(longest < MAX_LATENCY, "a timestamp took {longest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_becomes_three_and_one_again_while_clients_draw_timestamps() {
    let _lock = undisturbed().await;
    let mut nodes = Nodes::new(3, 1);
    let addresses = nodes.addresses();
    nodes[0].start();
    let operator = nodes.connect().await;
    operator.whole(1, MAX_WAIT).await;
    let draws = Draws::start(operator.placement());
    for node in &mut nodes[1..] {
        node.start_with(&["--roles", "placement"]);
    }

    let refusal =
        command("remove placement-1", &addresses[0]).await.expect_err("it is the only one");
    assert!(refusal.contains("it is the only member"), "{refusal}");
    for (name, address, stands_by, voters) in
        [("second", &addresses[1], true, 1), ("third", &addresses[2], false, 3)]
    {
        let added = eventually("the member is added", MAX_WAIT, async || {
            command(&format!("add {name} {address}"), &addresses[0]).await
        })
        .await;
        let is_it = added["name"] == name && added["address"] == address.as_str();
        assert!(is_it && added["stands_by"] == stands_by && added["voters"] == voters, "{added}");
    }
    let led = command("transfer-leader third", &addresses[1]).await.expect("it has a vote");
    assert_eq!(led["leader"], "third");
    // Clients that know any one of them find the leader.
    for address in &addresses {
        let client = PlacementClient::connect(vec![address.clone()]).await.expect("it responds");
        client.tso(1).await.expect("a timestamp");
        assert_eq!(client.leader_address(), addresses[2]);
    }

    // Two of three would be left, of which one does not respond.
    nodes[1].kill().await;
    let refusal = command("remove placement-1", &addresses[2]).await.expect_err("it is needed");
    assert!(refusal.contains("no majority") && refusal.trim().lines().count() == 1, "{refusal}");
    // The one that does not respond may go, and then the one that leads.
    for (name, voters) in [("second", 2), ("third", 1)] {
        let removed = command(&format!("remove {name}"), &addresses[0]).await;
        let removed = removed.expect("the others can decide");
        assert!(removed["name"] == name && removed["voters"] == voters, "{removed}");
    }
    let left = command("members", &addresses[0]).await.expect("placement responds");
    assert_eq!(left.as_array().map(Vec::len), Some(1), "{left}");
    assert_eq!(name_of(&left, &addresses[0]), "placement-1");
    operator.kv().put("one", "again").await.expect("a write");
    let longest = draws.stop().await;
    assert!(longest < MAX_LATENCY, "a timestamp took {longest:?}");
}

/// Repeats a change of the members until it is done.
async fn change_members(words: &str, placement: &str) {
    eventually(words, MAX_WAIT, async || command(words, placement).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_down_while_all_others_changed_finds_them_by_its_list() {
    let mut nodes = Nodes::new(5, 3);
    let addresses = nodes.addresses();
    for node in &mut nodes[..] {
        node.start_with(&["--roles", "placement"]);
    }
    let members = async || command("members", &addresses[0]).await;
    let members = eventually("the members", MAX_WAIT, members).await;
    let [first, second, absent] = [0, 1, 2].map(|at| name_of(&members, &addresses[at]));
    change_members(&format!("transfer-leader {absent}"), &addresses[0]).await;
    nodes[2].terminate().await;
    change_members(&format!("add fourth {}", addresses[3]), &addresses[1]).await;
    change_members(&format!("remove {first}"), &addresses[1]).await;
    change_members(&format!("add fifth {}", addresses[4]), &addresses[3]).await;
    change_members(&format!("remove {second}"), &addresses[3]).await;
    nodes[0].kill().await;
    nodes[1].kill().await;

    nodes[2].join = addresses[2..].to_vec();
    nodes[2].start_with(&["--roles", "placement"]);
    change_members(&format!("transfer-leader {absent}"), &addresses[3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_member_that_lost_its_disk_and_lists_only_itself_bootstraps_no_second_cluster() {
    let mut nodes = Nodes::new(3, 1);
    let addresses = nodes.addresses();
    for node in &mut nodes[..] {
        node.add_args(&["--roles", "placement"]);
        node.start();
    }
    change_members(&format!("add second {}", addresses[1]), &addresses[0]).await;
    change_members(&format!("add third {}", addresses[2]), &addresses[0]).await;
    change_members("transfer-leader second", &addresses[0]).await;
    let members = command("members", &addresses[1]).await.expect("the members");
    nodes[0].kill().await;
    std::fs::remove_dir_all(&nodes[0].data_dir).expect("a folder");
    let (status, log) = nodes[0].spawn(&[]).ended().await;
    assert!(status.code() == Some(1) && log.contains("list them in --join"), "{status}: {log}");

    nodes[0].join = addresses.clone();
    nodes[0].start();
    change_members(&format!("replace {}", name_of(&members, &addresses[0])), &addresses[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_reconnect_to_each_other_while_placement_is_down() {
    let mut cluster = Cluster::of(dedicated(1)).await;
    let (_, leader) = cluster.region_of("key").await;
    let mut stores: Vec<usize> = (1..=STORES).collect();
    let address = cluster.operator.address(leader).await.expect("its address");
    stores.sort_by_key(|node| cluster.nodes[*node].address != address);
    cluster.operator.kv().put("key", "value").await.expect("a write");
    cluster.nodes[0].kill().await;
    let breaks = async || metric(&address, "esker_transport_breaks_total").await;
    let before = breaks().await;
    cluster.nodes[stores[1]].process().freeze().await;
    eventually("the leader's stream breaks", MAX_WAIT, async || {
        let now = breaks().await;
        (now > before).then_some(()).ok_or(format!("{now:?}"))
    })
    .await;
    cluster.nodes[stores[1]].process().thaw().await;
    cluster.nodes[stores[2]].kill().await;
    cluster.operator.kv().put("key", "again").await.expect("a write over the new stream");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_fails_over_and_serves_its_client_while_placement_is_down() {
    let mut cluster = Cluster::of(dedicated(1)).await;
    cluster.operator.kv().put("key", "1").await.expect("a write");
    // A store fetches the addresses of its peers with its next heartbeat.
    let heartbeats = async || {
        let stores =
            cluster.operator.placement().calls().get_stores(true).await.expect("the stores");
        stores.iter().map(|store| store.last_heartbeat).collect::<Vec<_>>()
    };
    for _ in 0..2 {
        let before = heartbeats().await;
        eventually("every store has sent a heartbeat", MAX_WAIT, async || {
            let now = heartbeats().await;
            now.iter()
                .zip(&before)
                .all(|(now, before)| now > before)
                .then_some(())
                .ok_or(format!("{now:?}"))
        })
        .await;
    }
    let (_, leader) = cluster.region_of("key").await;
    let address = cluster.operator.address(leader).await.expect("its address");
    let leader = cluster.nodes.iter().position(|node| node.address == address).expect("a node");
    cluster.nodes[0].kill().await;
    cluster.nodes[leader].kill().await;
    cluster.operator.kv().put("key", "2").await.expect("a write without placement");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_that_has_moved_starts_again_after_another_was_added() {
    let mut nodes = Nodes::new(2, 1);
    nodes[0].start_with(&["--roles", "placement"]);
    change_members("members", &nodes[0].address).await;
    nodes[0].terminate().await;
    let moved = process::free_address();
    nodes[0].address = moved.clone();
    for node in &mut nodes[..] {
        node.join = vec![moved.clone()];
        node.start_with(&["--roles", "placement"]);
    }
    change_members(&format!("add second {}", nodes[1].address), &moved).await;
    nodes[0].terminate().await;
    nodes[0].start_with(&["--roles", "placement"]);
    change_members("members", &moved).await;
    nodes[0].assert_running();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_etcd_finds_all_members_and_reads_at_each_what_it_put_before_the_leader_died() {
    const KEY: &str = "/tidb/store/gcworker/saved_safe_point";
    let _lock = undisturbed().await;
    let mut placed = Placed::start().await;
    let (leader, follower) = placed.leader();
    let urls: Vec<_> = placed.members().iter().map(|address| format!("http://{address}")).collect();
    let mut members = ClusterClient::connect(urls[follower].clone()).await.expect("it listens");
    let listed = members.member_list(MemberListRequest::default()).await.expect("the members");
    let listed = listed.into_inner().members;
    let is_listed = |url: &String| {
        listed.iter().any(|member| !member.name.is_empty() && member.client_ur_ls == [url.as_str()])
    };
    assert!(listed.len() == MEMBERS && urls.iter().all(is_listed), "{listed:?}");
    let connect = async |member: usize| {
        kv_client::KvClient::connect(urls[member].clone()).await.expect("it listens")
    };
    let put = PutRequest { key: KEY.into(), value: "42".into(), lease: 0 };
    connect(follower).await.put(put).await.expect("it is passed on");

    placed.cluster.nodes[leader].kill().await;
    for member in (0..MEMBERS).filter(|member| *member != leader) {
        let mut client = connect(member).await;
        let found = eventually("another member leads", MAX_WAIT, async || {
            let response =
                client.range(RangeRequest { key: KEY.into(), ..Default::default() }).await;
            response.map_err(|status| {
                assert_eq!(status.code(), tonic::Code::Unavailable, "it is not repeated: {status}");
                said(status)
            })
        })
        .await;
        let values: Vec<_> = found.into_inner().kvs.into_iter().map(|pair| pair.value).collect();
        assert_eq!(values, ["42"]);
    }
}
