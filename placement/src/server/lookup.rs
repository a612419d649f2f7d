//! Lookup views: the choice between stored and rounded boundaries, and the regions that a lookup then finds.
//!
//! A lookup does not say which kind of client sends it. A client that decodes boundaries always asks for encoded
//! keys, so such a lookup gets [`rounded`] regions. That is safe for a raw client as well.

use std::sync::Arc;

use esker_model::memcomparable::{ceiling, is_encoded};
use esker_model::{KeyRange, RegionReport};
use esker_mutants::bug;
use esker_rpc::boundaries::{LookupHistory, OWN_CLIENT, rounded};
use esker_rpc::server::lookup_history;
use tonic::Request;

use super::FORWARDED_HEADER;
use super::grpc::headers::RequestWithHeader;
use crate::cluster::Cluster;
use crate::map::Gap;

const JAVA_AGENT: &str = "grpc-java";
/// The gRPC libraries of the published clients, each of which uses a connection for one kind of key.
const SINGLE_KIND_AGENTS: [&str; 3] = ["grpc-go/", JAVA_AGENT, "tonic/"];

/// What is known of the client that looks up regions.
#[derive(Clone)]
pub struct Client {
    is_own: bool,
    is_java: bool,
    has_single_kind: bool,
    is_forwarded: bool,
    history: Arc<LookupHistory>,
}

impl Client {
    pub(super) fn of(request: &Request<impl RequestWithHeader>) -> Client {
        let header = request.get_ref().header();
        let is_own = header.is_some_and(|header| header.caller_component == OWN_CLIENT);
        Client { is_own, ..Client::of_stream(request) }
    }

    /// The client that opens a stream of lookups, which Esker's own does not.
    pub(super) fn of_stream<T>(request: &Request<T>) -> Client {
        let metadata = request.metadata();
        let agent = metadata.get("user-agent").and_then(|agent| agent.to_str().ok()).unwrap_or("");
        // Another member forwards the lookups of many clients on one connection.
        let is_forwarded = metadata.contains_key(FORWARDED_HEADER);
        let history = lookup_history(request.extensions()).filter(|_| !is_forwarded);
        Client {
            is_own: false,
            is_java: agent.contains(JAVA_AGENT),
            has_single_kind: SINGLE_KIND_AGENTS.iter().any(|name| agent.contains(name)),
            is_forwarded,
            history: history.unwrap_or_default(),
        }
    }

    /// The view for a lookup of one key.
    pub fn view_of_key(&self, key: &[u8]) -> View {
        self.history.record(key);
        // A client that is known to use raw keys gets the stored boundaries, so its requests need
        // no relay. Also, client-go could not use a rounded region while it has cached a later
        // version of the overlapped neighbour.
        self.view(is_encoded(key) && !(self.has_single_kind && self.history.has_raw()))
    }

    /// The view for a scan from `start`. An empty key says nothing about the client, because some
    /// do not encode it.
    pub fn view_of_scan(&self, start: &[u8]) -> View {
        if start.is_empty() { self.view_without_key() } else { self.view_of_key(start) }
    }

    /// The view for a lookup that names no key. A forwarded lookup has no history, so its client
    /// must be assumed to decode boundaries.
    pub fn view_without_key(&self) -> View {
        self.view(self.is_forwarded || self.history.is_all_encoded())
    }

    fn view(&self, may_decode: bool) -> View {
        bug!(ShowUndecodableBoundaries, may_decode = false);
        if may_decode && !self.is_own {
            View::Rounded { marks_leader_only: self.is_java }
        } else {
            View::Stored
        }
    }
}

/// The form in which a client sees the regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// All regions, with their stored boundaries.
    Stored,
    /// The regions that can hold an encoded key, with boundaries that can be decoded.
    Rounded { marks_leader_only: bool },
}

impl View {
    /// A region in this view; `None` if the view leaves it out.
    pub fn show(self, report: &Arc<RegionReport>) -> Option<Arc<RegionReport>> {
        let View::Rounded { marks_leader_only } = self else { return Some(Arc::clone(report)) };
        let region = rounded(&report.region, marks_leader_only.then_some(report.leader.store))?;
        if region.range == report.region.range {
            return Some(Arc::clone(report));
        }
        let leader = region.peer(report.leader.id).copied().unwrap_or(report.leader);
        let region = region.into_owned();
        Some(Arc::new(RegionReport { region, leader, ..RegionReport::clone(report) }))
    }

    /// The region before the one that holds `key`, or `Some(None)` before the first. `None` while a region is
    /// unknown.
    pub fn previous(self, cluster: &Cluster, key: &[u8]) -> Option<Option<Arc<RegionReport>>> {
        let mut report = cluster.region_of(key)?;
        while !report.region.range.start().is_empty() {
            report = cluster.region_before(report.region.range.start())?;
            if let Some(shown) = self.show(report) {
                return Some(Some(shown));
            }
        }
        Some(None)
    }

    /// As [`Cluster::regions_in`]. Regions that the view leaves out do not count toward the limit.
    pub fn scan(
        self,
        cluster: &Cluster,
        ranges: &[KeyRange],
        limit: usize,
        need_all: bool,
    ) -> Result<Vec<Arc<RegionReport>>, Gap> {
        if self == View::Stored {
            return cluster.regions_in(ranges, limit, need_all);
        }
        let mut found: Vec<Arc<RegionReport>> = Vec::new();
        for range in ranges {
            let from = |key: &[u8]| KeyRange::new(ceiling(key), range.end().cloned()).ok();
            let mut remaining = from(range.start());
            while let Some(range) = remaining.filter(|_| found.len() < limit) {
                let Some(next) = cluster.regions_in(&[range], 1, need_all)?.pop() else { break };
                if found.last().is_none_or(|last| last.region.id != next.region.id) {
                    found.extend(self.show(&next));
                }
                remaining = next.region.range.end().and_then(|end| from(end));
            }
        }
        Ok(found)
    }
}
