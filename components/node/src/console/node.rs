//! A node's report on itself, which needs no quorum.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Console;
use super::certificates::OwnCertificate;
use crate::monitoring::store::RegionCounts;
use crate::store::http::disk_space;

/// The view `node`.
#[derive(Debug, Deserialize, Serialize)]
pub struct NodeInfo {
    pub address: String,
    pub version: String,
    pub commit: String,
    pub uptime_ms: u64,
    pub is_member: bool,
    /// The placement members, as far as the node knows them.
    pub members: Vec<MemberAddress>,
    pub store: Option<OwnStore>,
    pub settings: BTreeMap<String, u64>,
    #[serde(default)]
    pub security: BTreeMap<String, String>,
    /// `None` without TLS.
    #[serde(default)]
    pub certificate: Option<OwnCertificate>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct MemberAddress {
    /// Empty where the node knows only the address.
    pub name: String,
    pub address: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct OwnStore {
    pub id: u64,
    pub replicas: usize,
    pub leaders: usize,
    pub capacity: u64,
    pub available: u64,
    #[serde(default)]
    pub disk_id: u64,
}

pub(super) fn info(console: &Console) -> NodeInfo {
    let parts = &console.parts;
    let store = parts.store.get().map(|storage| {
        let RegionCounts { replicas, leaders, .. } = RegionCounts::of(storage.store());
        let (id, space) = (storage.store().store_id().0, disk_space(&parts.directory));
        let (capacity, available) = (space.total, space.available);
        OwnStore { id, replicas, leaders, capacity, available, disk_id: space.id }
    });
    NodeInfo {
        address: parts.address.clone(),
        version: crate::VERSION.to_owned(),
        commit: crate::COMMIT.to_owned(),
        uptime_ms: console.started.elapsed().as_millis() as u64,
        is_member: parts.member.is_some(),
        members: known_members(console),
        store,
        settings: parts.settings.clone(),
        security: parts.security.clone(),
        certificate: parts.tls.as_ref().map(OwnCertificate::of),
    }
}

/// The placement members that this node knows. A member uses its own group. Any other node uses the
/// members of the last status, or else its `--join` list, plus the leader that its client has
/// found.
pub(super) fn known_members(console: &Console) -> Vec<MemberAddress> {
    let unnamed = |address: String| MemberAddress { name: String::new(), address };
    let parts = &console.parts;
    if let Some((slot, _)) = &parts.member {
        let members = slot.known_members().into_iter();
        return members.map(|it| MemberAddress { name: it.name, address: it.address }).collect();
    }
    let mut members = console.last_members.lock().clone();
    if members.is_empty() {
        members.extend(parts.join.iter().cloned().map(unnamed));
    }
    if let Some(leader) = parts.client.get().map(|client| client.leader_address()) {
        let leader = esker_rpc::channel::bare(&leader);
        if members.iter().all(|member| member.address != leader) {
            members.push(unnamed(leader.to_owned()));
        }
    }
    members
}
