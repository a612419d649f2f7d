//! An immutable interval tree that finds the ranges which contain a key.

use bytes::Bytes;
use esker_model::KeyRange;

struct Node {
    range: KeyRange,
    id: u64,
    /// The highest end in the node's subtree, or `None` if a range there is unbounded.
    max_end: Option<Bytes>,
}

/// Nodes sorted by start key. The middle of each slice is the root of that slice's subtree.
#[derive(Default)]
pub(super) struct IntervalTree(Vec<Node>);

impl IntervalTree {
    pub fn new(ranges: impl Iterator<Item = (KeyRange, u64)>) -> IntervalTree {
        let mut nodes: Vec<Node> =
            ranges.map(|(range, id)| Node { range, id, max_end: None }).collect();
        nodes.sort_by(|a, b| a.range.start().cmp(b.range.start()));
        set_max_ends(&mut nodes);
        IntervalTree(nodes)
    }

    /// Visits the id of each range that contains `key`.
    pub fn find(&self, key: &[u8], mut visit: impl FnMut(u64)) {
        find(&self.0, key, &mut visit);
    }
}

/// Returns the highest end of these nodes.
fn set_max_ends(nodes: &mut [Node]) -> Option<Bytes> {
    let (left, others) = nodes.split_at_mut(nodes.len() / 2);
    let Some((root, right)) = others.split_first_mut() else { return Some(Bytes::new()) };
    let ends = [set_max_ends(left), root.range.end().cloned(), set_max_ends(right)];
    root.max_end = ends.into_iter().try_fold(Bytes::new(), |max, end| Some(max.max(end?)));
    root.max_end.clone()
}

fn find(nodes: &[Node], key: &[u8], visit: &mut impl FnMut(u64)) {
    let (left, others) = nodes.split_at(nodes.len() / 2);
    let Some((root, right)) = others.split_first() else { return };
    if root.max_end.as_deref().is_some_and(|end| end <= key) {
        return;
    }
    find(left, key, visit);
    if root.range.start()[..] <= *key {
        if root.range.is_above(key) {
            visit(root.id);
        }
        find(right, key, visit);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_finds_exactly_the_ranges_that_contain_a_key(bounds: Vec<(u8, Option<u8>)>, key: u8) {
            let range = |(start, end): (u8, Option<u8>)| {
                KeyRange::new(vec![start].into(), end.map(|end| vec![end].into())).ok()
            };
            let ranges: Vec<(KeyRange, u64)> = bounds.into_iter().filter_map(range).zip(0..).collect();
            let mut found = Vec::new();
            IntervalTree::new(ranges.iter().cloned()).find(&[key], |id| found.push(id));
            found.sort_unstable();
            let containing = ranges.iter().filter(|(range, _)| range.contains(&[key]));
            prop_assert_eq!(found, containing.map(|(_, id)| *id).collect::<Vec<_>>());
        }
    }
}
