//! Divides a restore into pieces by the sizes of the backup's files. Each piece becomes a region.
//!
//! It reads every index, and so finds a missing or truncated file before anything is written.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::KeyRange;

use super::choose::Target;
use super::piece::Piece;
use crate::format::{DataFile, Manifest};
use crate::scope::divide;
use crate::tasks::{WORKERS, run_all};
use crate::{KeyKind, Location, Result};

/// Two thirds of a region of the default size, so that it does not split again at once.
const PIECE_BYTES: u64 = 64 << 20;
/// A small restore has smaller pieces, so that all workers and several stores take part.
const MIN_PIECE_BYTES: u64 = 4 << 20;
const MIN_PIECES: u64 = 8;
/// A huge restore has larger pieces, which the stores split further.
const MAX_PIECES: u64 = 16_384;
/// The size samples that are taken for each piece.
const SAMPLES_PER_PIECE: u64 = 4;

/// A key, and the bytes of the files that begin with it.
type Sample = (Bytes, u64);

/// The pieces that cover the target. Those of one kind ascend.
pub(super) async fn pieces(target: &Target) -> Result<Vec<Piece>> {
    let mut pieces = Vec::new();
    for (kind, range) in target.scope.ranges() {
        pieces.extend(pieces_of(target, kind, range).await?);
    }
    Ok(pieces)
}

/// The pieces that cover one range.
pub(super) async fn pieces_of(
    target: &Target,
    kind: KeyKind,
    range: KeyRange,
) -> Result<Vec<Piece>> {
    let (mut parts, mut total) = (Vec::new(), 0_u64);
    for layer in &target.chain.layers {
        for (number, part) in layer.parts.iter().enumerate() {
            if part.sections.iter().any(|section| section.kind() == kind)
                && part.range.0.overlaps(&range)
                && (kind == KeyKind::Txn || layer.header.timestamp <= target.at)
            {
                parts.push((Arc::clone(layer), number));
                total = total.saturating_add(part.totals.bytes);
            }
        }
    }
    let size = (total / MIN_PIECES).clamp(MIN_PIECE_BYTES, PIECE_BYTES).max(total / MAX_PIECES);
    let task = |at: usize| {
        let (location, (layer, part)) = (target.chain.location.clone(), parts[at].clone());
        sample(location, layer, part, range.clone(), size / SAMPLES_PER_PIECE)
    };
    let samples = run_all(WORKERS, parts.len(), task).await?.concat();
    Ok(group(kind, &range, samples, size))
}

/// Checks the files of a part within a range, and notes their sizes in steps of about `step` bytes.
async fn sample(
    location: Location,
    layer: Arc<Manifest>,
    part: usize,
    range: KeyRange,
    step: u64,
) -> Result<Vec<Sample>> {
    let part = &layer.parts[part];
    let mut files: Vec<DataFile> = part.index(&location, &layer.header).await?.files;
    files.retain(|file| file.overlaps(&range));
    let faults = part.check_sizes(&location, &layer.header, &files).await?;
    if let Some((_, fault)) = faults.into_iter().next() {
        return Err(fault);
    }
    files.sort_by(|one, other| one.first_key.cmp(&other.first_key));
    let mut samples: Vec<Sample> = Vec::new();
    for file in files {
        match samples.last_mut() {
            Some((_, bytes)) if *bytes < step => *bytes += file.bytes,
            _ => samples.push((file.first_key, file.bytes)),
        }
    }
    Ok(samples)
}

fn group(kind: KeyKind, range: &KeyRange, mut samples: Vec<Sample>, size: u64) -> Vec<Piece> {
    samples.sort();
    let mut starts: Vec<Sample> = vec![(range.start().clone(), 0)];
    for (key, bytes) in samples {
        match starts.last_mut() {
            Some((start, sum)) if *sum < size || key <= *start => *sum += bytes,
            _ => starts.push((key, bytes)),
        }
    }
    let ranges = divide(range, starts.iter().map(|(start, _)| start.clone()));
    ranges.into_iter().zip(starts).map(|(range, (_, bytes))| Piece { kind, range, bytes }).collect()
}

/// The keys between the pieces of one kind.
pub(super) fn keys(pieces: &[Piece], kind: KeyKind) -> Vec<Bytes> {
    let of_kind = pieces.iter().filter(|piece| piece.kind == kind);
    of_kind.skip(1).map(|piece| piece.range.start().clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_the_range_and_end_where_they_are_full() {
        let range = KeyRange::new("b".into(), Some("z".into())).expect("not empty");
        let samples = [("m", 6), ("a", 10), ("b", 1), ("d", 4), ("t", 3), ("t", 20), ("t", 1)];
        let samples = samples.map(|(key, bytes)| (Bytes::from(key), bytes)).to_vec();
        let pieces = group(KeyKind::Raw, &range, samples, 10);
        assert_eq!(keys(&pieces, KeyKind::Raw), ["d", "t"]);
        assert_eq!(pieces.iter().map(|piece| piece.bytes).collect::<Vec<_>>(), [11, 10, 24]);
        assert_eq!(pieces[0].range.spanning(&pieces[2].range), range);
    }
}
