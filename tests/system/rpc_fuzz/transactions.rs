//! Requests of transactions, with Esker's own fields.

use bytes::Bytes;
use esker_client::RegionInfo;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::*;

use super::{Call, one};

/// Requests for a region without acknowledged writes. Each transaction starts shortly before `now`.
pub fn calls(region: &RegionInfo, now: Timestamp) -> Vec<Call> {
    let context = Some(Context {
        region_id: region.region.id.0,
        region_epoch: Some(region.region.epoch.into()),
        peer: region.leader.map(Into::into),
        ..Context::default()
    });
    let read = KeyRange { start_key: "z-a".into(), end_key: "z-z".into() };
    let reads = ReadSet { read_ts: now.0 - 1, keys: vec!["z-read".into()], ranges: vec![read] };
    let prewrite = |age: u64, op: Op| {
        let key = Bytes::from(format!("z-written-{age}"));
        PrewriteRequest {
            context: context.clone(),
            primary_lock: key.clone(),
            mutations: vec![Mutation {
                op: op.into(),
                key,
                value: "1".into(),
                ..Default::default()
            }],
            start_version: now.0 - age,
            lock_ttl: 1,
            try_one_pc: true,
            exact_commit_ts: now.0,
            ..Default::default()
        }
    };
    let mut expiring = prewrite(1, Op::Put);
    expiring.mutations[0].ttl_ms = 1;
    let range =
        RangeMutation { start_key: "z-d".into(), end_key: "z-e".into(), op: Op::Del.into() };
    let prewrites = [
        expiring,
        PrewriteRequest { reads: Some(Box::new(reads.clone())), ..prewrite(2, Op::Put) },
        PrewriteRequest { requires_exact_commit_ts: true, ..prewrite(3, Op::Insert) },
        PrewriteRequest { ranges: vec![range], ..prewrite(4, Op::Lock) },
        PrewriteRequest { pinned: true, ..prewrite(5, Op::Add) },
        PrewriteRequest { try_one_pc: false, use_async_commit: true, ..prewrite(6, Op::Max) },
    ];
    let validate = ValidateRequest {
        context: context.clone(),
        start_version: now.0 - 1,
        commit_version: now.0,
        reads: Some(reads),
    };
    let prewrites = prewrites.into_iter().map(|request| one("/tikvpb.Tikv/KvPrewrite", request));
    prewrites.chain([one("/tikvpb.Tikv/KvValidate", validate)]).collect()
}
