//! The choice of a split key from a sample of a region's requests.

use bytes::Bytes;
use esker_model::KeyRange;
use esker_mutants::bug;

/// With a smaller sample, the choice would be mostly chance.
const MIN_SAMPLED_REQUESTS: usize = 128;

/// The key at which to split a region so that both parts get a fair share of its requests, if there
/// is one. `requests` is a sample of their key ranges, in order of arrival.
///
/// Neither part may get more than two thirds. A scan across the split key counts for both parts,
/// since it becomes two requests. So a region is not split if one key has more than two thirds of
/// the requests, or if it is always scanned as a whole.
pub fn split_key(requests: &[KeyRange]) -> Option<Bytes> {
    if requests.len() < MIN_SAMPLED_REQUESTS {
        return None;
    }
    // Only the requests' start keys are candidates, because no key between two of them balances
    // better than the upper one.
    let keys = requests.iter().map(KeyRange::start);
    let best = keys.min_by_key(|key| larger_part(requests, key))?;
    // Check the earlier and the later half of the sample separately. With a moving load, such as
    // keys that increase with time, they lie on different sides, and all future requests would go
    // to one part.
    let (earlier, later) = requests.split_at(requests.len() / 2);
    let is_fair = |some: &[KeyRange]| larger_part(some, best) * 3 <= some.len() * 2;
    let divides = is_fair(earlier) && is_fair(later);
    bug!(SplitOnHotKey, divides = true);
    divides.then(|| best.clone())
}

/// The number of requests in the busier part after a split at `key`.
fn larger_part(requests: &[KeyRange], key: &[u8]) -> usize {
    let left = requests.iter().filter(|request| **request.start() < *key).count();
    let right = requests.iter().filter(|request| request.is_above(key)).count();
    left.max(right)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::split::load::only;

    fn key(number: u16) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    fn get(number: u16) -> KeyRange {
        only(&key(number))
    }

    fn scan(start: u16, keys: u16) -> KeyRange {
        KeyRange::new(key(start), start.checked_add(keys).map(key)).expect("some keys")
    }

    /// Gets and scans over a few keys, so that some of these are hot.
    fn requests() -> impl Strategy<Value = Vec<KeyRange>> {
        let few = prop_oneof![1_u16..4, 1_u16..30, 1_u16..1_000];
        few.prop_flat_map(|keys| {
            let one = prop_oneof![
                3 => (0..keys).prop_map(get),
                1 => (0..keys, 1..=keys).prop_map(|(start, keys)| scan(start, keys)),
            ];
            proptest::collection::vec(one, MIN_SAMPLED_REQUESTS..4 * MIN_SAMPLED_REQUESTS)
        })
    }

    proptest! {
        #[test]
        fn neither_part_has_more_than_two_thirds_of_the_requests(requests in requests()) {
            if let Some(chosen) = split_key(&requests) {
                let left = requests.iter().filter(|request| **request.start() < *chosen).count();
                let right = requests.iter().filter(|request| request.is_above(&chosen)).count();
                prop_assert!(left.max(right) * 3 <= requests.len() * 2, "{left} and {right}");
                prop_assert!(left > 0 && right > 0, "a split at a bound");
            }
        }

        #[test]
        fn uniform_requests_split_near_the_middle(
            keys in Just((0..400).collect::<Vec<u16>>()).prop_shuffle()
        ) {
            let requests: Vec<_> = keys.into_iter().map(get).collect();
            prop_assert_eq!(split_key(&requests), Some(key(200)));
        }

        #[test]
        fn a_key_with_most_of_the_requests_is_left_alone(
            others in proptest::collection::vec(0_u16..1_000, 0..100), hot in 0_u16..1_000
        ) {
            let mut requests = vec![get(hot); 300];
            for (at, other) in others.into_iter().enumerate() {
                requests.insert(at * 3, get(other));
            }
            prop_assert_eq!(split_key(&requests), None);
        }

        #[test]
        fn full_scans_prevent_a_split(
            others in proptest::collection::vec(0_u16..1_000, 0..200)
        ) {
            let mut requests = vec![KeyRange::all(); 200];
            for (at, other) in others.into_iter().enumerate() {
                requests.insert(at * 2, get(other));
            }
            prop_assert_eq!(split_key(&requests), None);
        }
    }

    #[test]
    fn the_split_key_crosses_few_short_scans() {
        let requests: Vec<_> = (0..300).map(|n| scan(n * 7 % 10 * 10, 10)).collect();
        assert_eq!(split_key(&requests), Some(key(50)));
    }

    #[test]
    fn load_that_moves_on_is_not_followed() {
        let rising: Vec<_> = (0..400).map(get).collect();
        assert_eq!(split_key(&rising), None);
        let falling: Vec<_> = (0..400).rev().map(get).collect();
        assert_eq!(split_key(&falling), None);
    }
}
