//! Tests of the region map.

use super::*;
use crate::testing::{range, report};
use esker_model::limits::MAX_EPOCH_JUMP;
use proptest::prelude::*;

fn ids(found: &[Arc<RegionReport>]) -> Vec<u64> {
    found.iter().map(|report| report.region.id.0).collect()
}

fn in_ranges(
    map: &RegionMap,
    ranges: &[KeyRange],
    limit: usize,
    need_all: bool,
) -> Result<Vec<Arc<RegionReport>>, Gap> {
    scan_ranges(ranges, limit, need_all, |range, limit| map.scan(range, limit))
}

/// `1: ..d`, `2: d..h`, a gap `h..m`, `3: m..`.
fn map_with_a_gap() -> RegionMap {
    let mut map = RegionMap::default();
    map.report(report(1, "", "d").build()).unwrap();
    map.report(report(2, "d", "h").build()).unwrap();
    map.report(report(3, "m", "").build()).unwrap();
    map
}

#[test]
fn a_key_is_found_in_its_half_open_range_and_not_in_a_gap() {
    let map = map_with_a_gap();
    let of = |key: &str| map.by_key(key.as_bytes()).map(|found| found.region.id.0);
    assert_eq!(of(""), Some(1));
    assert_eq!(of("czzz"), Some(1));
    assert_eq!(of("d"), Some(2));
    assert_eq!(of("h"), None);
    assert_eq!(of("zzz"), Some(3));
}

#[test]
fn the_previous_region_is_the_direct_neighbour_or_nothing() {
    let map = map_with_a_gap();
    let of = |key: &str| map.previous(key.as_bytes()).map(|found| found.region.id.0);
    assert_eq!(of("d"), Some(1));
    assert_eq!(of("g"), Some(1));
    assert_eq!(of("a"), None);
    assert_eq!(of("i"), None, "the key lies in a gap");
    assert_eq!(of("m"), None, "a gap lies between");
}

#[test]
fn a_scan_starts_at_the_holder_steps_over_gaps_and_keeps_its_limit() {
    let map = map_with_a_gap();
    assert_eq!(ids(&map.scan(&range("", ""), 10)), [1, 2, 3]);
    assert_eq!(ids(&map.scan(&range("e", "m"), 10)), [2]);
    assert_eq!(ids(&map.scan(&range("e", "m1"), 10)), [2, 3]);
    assert_eq!(ids(&map.scan(&range("i", "j"), 10)), [] as [u64; 0]);
    assert_eq!(ids(&map.scan(&range("", ""), 2)), [1, 2]);
}

#[test]
fn ranges_that_share_a_region_get_it_once() {
    let map = map_with_a_gap();
    let ranges = [range("a", "b"), range("c", "e"), range("f", "g"), range("n", "o")];
    assert_eq!(ids(&in_ranges(&map, &ranges, 10, true).unwrap()), [1, 2, 3]);
    assert_eq!(ids(&in_ranges(&map, &ranges, 2, true).unwrap()), [1, 2]);
}

#[test]
fn a_gap_is_an_error_only_when_the_whole_range_is_needed() {
    let map = map_with_a_gap();
    assert_eq!(ids(&in_ranges(&map, &[range("e", "")], 10, false).unwrap()), [2, 3]);
    let gap = in_ranges(&map, &[range("e", "")], 10, true).unwrap_err();
    assert_eq!(gap.from, Bytes::from_static(b"h"));
    // The limit is reached before the gap.
    assert_eq!(ids(&in_ranges(&map, &[range("a", "")], 2, true).unwrap()), [1, 2]);
    assert!(in_ranges(&map, &[range("i", "j")], 10, true).is_err());
}

#[test]
fn a_report_from_before_a_split_is_refused() {
    let mut map = RegionMap::default();
    map.report(report(1, "", "m").version(2).build()).unwrap();
    map.report(report(2, "m", "").version(2).build()).unwrap();
    let stale = map.report(report(1, "", "").version(1).build());
    assert!(matches!(
        stale,
        Err(RefusedReport::Stale(StaleReport { known_region: RegionId(1), .. }))
    ));
    // The region itself is unknown, but its range is known.
    let stale = map.report(report(9, "a", "z").version(1).build());
    assert!(stale.is_err());
    assert_eq!(map.len(), 2);
}

#[test]
fn what_a_lost_store_has_reported_counts_no_longer() {
    let mut map = RegionMap::default();
    map.report(report(1, "", "").version(2).build()).unwrap();
    let older = report(1, "", "").version(1).build();
    assert!(map.report(older.clone()).is_err());
    map.release(StoreId(1));
    map.report(older).unwrap();
}

#[test]
fn the_parts_of_a_split_displace_what_they_came_out_of() {
    let mut map = map_with_a_gap();
    let displaced = map.report(report(9, "m", "q").version(2).build()).unwrap();
    assert_eq!(displaced, [RegionId(3)]);
    map.report(report(3, "q", "").version(2).build()).unwrap();
    map.report(report(8, "h", "m").version(5).build()).unwrap();
    assert_eq!(ids(&map.scan(&range("", ""), 10)), [1, 2, 8, 9, 3]);
    assert_eq!(map.leader_count(StoreId(1)), 5);
}

#[test]
fn a_false_range_takes_no_region_off_the_map() {
    let mut map = map_with_a_gap();
    let before = ids(&map.scan(&range("", ""), 10));
    let false_reports = [
        // Claims to more than the region had, to more than any region had, and to keys that it
        // never had.
        report(2, "c", "n").version(7),
        report(2, "", "").version(7),
        report(9, "", "").version(7),
        report(9, "c", "e").version(7),
        report(2, "m", "n").version(7),
        // Another range at the same version, and the same range at another version.
        report(2, "d", "e"),
        report(2, "d", "h").version(7),
        // A new region with the same version as the region whose range it takes a part of.
        report(9, "a", "b"),
        // A merge must name all absorbed regions, cover each entirely, and have a higher version.
        report(2, "", "h").version(7).absorbed(&[3]),
        report(2, "", "").version(7).absorbed(&[1]),
        report(2, "c", "h").version(7).absorbed(&[1]),
        report(9, "", "h").absorbed(&[1, 2]),
        // Epochs that are further ahead than is possible.
        report(2, "d", "e").version(2 + MAX_EPOCH_JUMP),
        report(2, "d", "h").conf_ver(2 + MAX_EPOCH_JUMP),
    ];
    for report in false_reports {
        let report = report.build();
        let refused = map.report(report.clone());
        assert!(
            matches!(refused, Err(RefusedReport::Impossible { .. })),
            "{report:?}: {refused:?}"
        );
        assert_eq!(ids(&map.scan(&range("", ""), 10)), before);
    }
}

#[test]
fn a_merged_region_leaves_the_map_when_its_neighbours_leader_names_it() {
    let mut map = map_with_a_gap();
    // The source stops serving requests.
    let stopped = || report(1, "", "d").version(2).build();
    assert_eq!(map.report_merging(stopped()), Ok(Vec::new()));
    let merged = || report(2, "", "h").version(3);
    assert!(map.report(merged().build()).is_err());
    assert_eq!(map.report(merged().absorbed(&[1]).build()), Ok(vec![RegionId(1)]));
    assert_eq!(ids(&map.scan(&range("", ""), 10)), [2, 3]);
    assert!(matches!(map.report(stopped()), Err(RefusedReport::Stale(_))), "it comes late");
    // A region may also have absorbed keys that were never reported.
    assert_eq!(map.report(report(2, "", "m").version(5).build()), Ok(Vec::new()));
}

#[test]
fn a_merged_region_that_nobody_names_is_forgotten_after_a_while() {
    let mut map = map_with_a_gap();
    let merged = || report(2, "", "h").version(3).build();
    map.advance(Time::from_millis(CLAIM_MS - 1));
    assert!(map.report(merged()).is_err());
    map.advance(Time::from_millis(CLAIM_MS));
    assert_eq!(map.report(merged()), Ok(vec![RegionId(1)]));
}

#[test]
fn the_map_knows_since_when_a_region_has_its_range_and_when_it_was_used() {
    let mut map = RegionMap::default();
    let mut at = |millis, version, keys_written| {
        let now = Time::from_millis(millis);
        map.advance(now);
        let end = if version == 1 { "" } else { "m" };
        let mut report = report(1, "", end).version(version).build();
        report.traffic.keys_written = keys_written;
        map.report(report).unwrap();
        let history = map.history(RegionId(1)).unwrap();
        assert_eq!(history.heard, now);
        [history.range_changed_at, history.used].map(|time| time.millis_since(Time(0)))
    };
    assert_eq!(at(10, 1, 0), [10, 10], "as far as it knows");
    assert_eq!(at(20, 1, IN_USE_KEYS - 1), [10, 10]);
    assert_eq!(at(30, 1, IN_USE_KEYS), [10, 30]);
    assert_eq!(at(40, 2, 0), [40, 30]);
}

#[test]
fn an_expired_report_yields_to_a_fresh_one() {
    let mut map = map_with_a_gap();
    // The report is plausible, but false.
    map.report(report(2, "e", "f").version(1_000).term(9).build()).unwrap();
    let truth = || report(2, "d", "h").term(5).build();
    map.advance(Time::from_millis(CLAIM_MS - 1));
    assert!(map.report(truth()).is_err());
    map.advance(Time::from_millis(CLAIM_MS));
    map.report(truth()).unwrap();
    assert_eq!(map.by_key(b"d").unwrap().region.id, RegionId(2));
    // A repeated report stays valid.
    map.advance(Time::from_millis(2 * CLAIM_MS - 1));
    map.report(truth()).unwrap();
    map.advance(Time::from_millis(3 * CLAIM_MS - 2));
    assert!(map.report(report(2, "", "z").term(5).build()).is_err());
}

#[test]
fn a_repeated_report_of_a_quiescent_region_holds_until_the_next_one() {
    let mut map = RegionMap::default();
    let part = || RegionReport { rests: true, ..report(1, "", "m").version(2).build() };
    let late = || report(1, "", "").build();
    map.report(part()).unwrap();
    map.advance(Time::from_millis(CLAIM_MS));
    map.report(late()).expect("the other was said only once");
    map.report(part()).unwrap();
    map.report(part()).unwrap();
    map.advance(Time::from_millis(CLAIM_MS + QUIESCENT_REPORT_TTL_MS - 1));
    assert!(map.report(late()).is_err());
    map.advance(Time::from_millis(CLAIM_MS + QUIESCENT_REPORT_TTL_MS));
    map.report(late()).unwrap();
}

#[test]
fn a_region_that_is_reported_again_counts_with_its_new_figures_and_its_new_leader() {
    let mut map = map_with_a_gap();
    let at = |leader, size| {
        let region = report(2, "d", "h").voters(&[1, 2]).version(2);
        region.leader(leader).size(size).build()
    };
    let loads = |map: &RegionMap| {
        [1, 2].map(|store| {
            let load = map.load(StoreId(store)).unwrap();
            (load.leaders.len(), load.size, load.led_size)
        })
    };
    map.release(StoreId(1));
    map.report(at(1, 30)).unwrap();
    assert_eq!(loads(&map), [(3, 50, 50), (0, 30, 0)]);
    // A lookup still holds a reference to the previous report.
    let looked_up = Arc::clone(map.by_key(b"e").unwrap());
    map.report(at(1, 40)).unwrap();
    assert_eq!(loads(&map), [(3, 60, 60), (0, 40, 0)]);
    map.report(at(2, 50)).unwrap();
    assert_eq!(loads(&map), [(2, 70, 20), (1, 50, 50)]);
    assert_eq!(looked_up.approximate_size, 30);
    assert_eq!(ids(&map.scan(&range("", ""), 10)), [1, 2, 3]);
}

#[test]
fn neighbours_have_the_bytes_of_their_common_bound_once() {
    let mut map = RegionMap::default();
    for (id, start, end) in [(2, "d", "h"), (1, "", "d"), (3, "h", "")] {
        map.report(report(id, start, end).build()).unwrap();
    }
    // The bounds stay shared when the regions are reported again.
    map.report(report(2, "d", "h").build()).unwrap();
    for [left, right] in [[1, 2], [2, 3]] {
        let [left, right] = [left, right].map(|id| map.get(RegionId(id)).unwrap());
        let (end, start) = (left.region.range.end().unwrap(), right.region.range.start());
        assert_eq!(end.as_ptr(), start.as_ptr());
    }
}

#[test]
fn absurd_sizes_add_up_to_no_panic() {
    let mut map = RegionMap::default();
    for (id, start, end) in [(1, "", "d"), (2, "d", "h"), (3, "h", "")] {
        let mut absurd = report(id, start, end).build();
        absurd.approximate_size = u64::MAX;
        map.report(absurd).unwrap();
    }
    for (id, start, end) in [(1, "", "d"), (2, "d", "h"), (3, "h", "")] {
        map.report(report(id, start, end).build()).unwrap();
    }
    assert_eq!(map.replica_count(StoreId(1)), 3);
}

#[test]
fn a_deposed_leaders_report_does_not_replace_its_successors() {
    let mut map = RegionMap::default();
    let at = |leader, term| report(1, "", "").voters(&[1, 2, 3]).leader(leader).term(term);
    map.report(at(1, 5).build()).unwrap();
    map.report(at(2, 6).build()).unwrap();
    assert!(map.report(at(1, 5).build()).is_err());
    assert_eq!(map.get(RegionId(1)).unwrap().leader.store, StoreId(2));
    assert_eq!(map.leader_count(StoreId(1)), 0);
    assert_eq!(map.replica_count(StoreId(3)), 1);
}

/// Keys are single letters, so that a model can hold one entry for each letter.
const LETTERS: u8 = 8;

fn letter(n: u8) -> Bytes {
    if n == 0 { Bytes::new() } else { Bytes::from(vec![b'a' + n]) }
}

fn letters(start: u8, end: u8) -> KeyRange {
    let end = (end < LETTERS).then(|| letter(end));
    KeyRange::new(letter(start), end).expect("a range")
}

proptest! {
    #[test]
    fn the_map_equals_a_brute_force_model(
        reports in proptest::collection::vec(
            (1u64..6, 0..LETTERS, 1..=LETTERS, 1u64..6, 1u64..3, 1u64..4, 0..CLAIM_MS, 0u8..64),
            1..60)
    ) {
        let mut map = RegionMap::default();
        // The model: a list of all live regions, compared by brute force.
        let mut model: Vec<(u64, u8, u8, u64, u64, u64, u64)> = Vec::new();
        let mut now = 0;
        for (id, start, length, version, conf_ver, leader, pause, absorbed) in reports {
            let end = (start + length).min(LETTERS);
            let absorbed: Vec<u64> =
                (1..6).filter(|region: &u64| (absorbed >> *region) & 1 == 1).collect();
            now += pause;
            map.advance(Time::from_millis(now));
            let holds = |known: &(u64, u8, u8, u64, u64, u64, u64)| now - known.6 < CLAIM_MS;
            let is_new = !model.iter().any(|known| known.0 == id && holds(known));
            let refused = model.iter().any(|known| {
                let overlaps = known.1 < end && start < known.2;
                let inside = known.1 <= start && end <= known.2;
                let covered = start <= known.1 && known.2 <= end;
                let merged = absorbed.contains(&known.0) && (inside || covered);
                let cannot_be = if known.0 == id {
                    let same = inside && covered;
                    known.3 > version || known.4 > conf_ver
                        || known.3 == version && !same
                        || known.3 < version && same && absorbed.is_empty()
                } else {
                    overlaps && (known.3 >= version || !(is_new && inside || merged))
                };
                holds(known) && cannot_be
            });
            if !refused {
                model.retain(|known| known.0 != id && !(known.1 < end && start < known.2));
                model.push((id, start, end, version, conf_ver, leader, now));
            }
            let mut sent = report(id, "", "").version(version).conf_ver(conf_ver)
                .voters(&[1, 2, 3]).leader(leader).build();
            sent.region.range = letters(start, end);
            sent.absorbed = absorbed.into_iter().map(RegionId).collect();
            prop_assert_eq!(map.report(sent).is_err(), refused);

            model.sort_by_key(|known| known.1);
            let is_known = |letter| {
                model.iter().any(|known| known.1 <= letter && letter < known.2)
            };
            prop_assert_eq!(map.covers_all_keys(), (0..LETTERS).all(is_known));
            let begins = |letter: &u8| {
                !is_known(*letter) && (*letter == 0 || is_known(*letter - 1))
            };
            let hole = |from: u8| {
                letters(from, (from..LETTERS).find(|end| is_known(*end)).unwrap_or(LETTERS))
            };
            let holes: Vec<_> = (0..LETTERS).filter(begins).map(hole).collect();
            prop_assert_eq!(map.holes().collect::<Vec<_>>(), holes);
            let everything = KeyRange::all();
            let expected: Vec<u64> = model.iter().map(|known| known.0).collect();
            prop_assert_eq!(ids(&map.scan(&everything, usize::MAX)), expected);
            for key in 0..LETTERS {
                let holder = model.iter().position(|known| known.1 <= key && key < known.2);
                let bytes = letter(key);
                prop_assert_eq!(
                    map.by_key(&bytes).map(|found| found.region.id.0),
                    holder.map(|at| model[at].0)
                );
                let previous = holder.filter(|at| *at > 0 && model[at - 1].2 == model[*at].1);
                prop_assert_eq!(
                    map.previous(&bytes).map(|found| found.region.id.0),
                    previous.map(|at| model[at - 1].0)
                );
                for until in key + 1..=LETTERS {
                    let asked = letters(key, until);
                    let inside: Vec<_> = model.iter()
                        .filter(|known| known.1 < until && key < known.2).collect();
                    let expected: Vec<u64> = inside.iter().map(|known| known.0).collect();
                    prop_assert_eq!(ids(&map.scan(&asked, usize::MAX)), expected.clone());
                    let whole = (key..until).all(|letter| {
                        inside.iter().any(|known| known.1 <= letter && letter < known.2)
                    });
                    let ranges = [asked];
                    let result = in_ranges(&map, &ranges, usize::MAX, true);
                    prop_assert_eq!(result.is_ok(), whole);
                }
            }
            for store in 1..4 {
                let led = model.iter().filter(|known| known.5 == store).count();
                prop_assert_eq!(map.leader_count(StoreId(store)), led);
                prop_assert_eq!(map.replica_count(StoreId(store)), model.len());
            }
        }
    }
}
