//! Measured traffic: the rates that users are shown. Each is what a region's leader counted between
//! two reports, divided by the time between them. Nothing is smoothed or guessed, and a measurement
//! is dropped when the region's keys change or its leader stops reporting.

use esker_model::{Epoch, RegionId, RegionReport, StoreId, Time};

use super::{Flow, Flows, Known};

/// A shorter interval gives no useful rate. It occurs when a leader reports a change between its
/// regular reports.
const MIN_INTERVAL_MS: u64 = 500;
/// How long a measurement is shown. Reports come every 10 s, and a change of leader can cost one of them.
const MAX_AGE_MS: u64 = 25_000;

/// The traffic of a region in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measurement {
    /// The rates in thousandths, so that many regions with little traffic still add up to the
    /// correct sum.
    pub thousandths: Flow,
    pub interval_ms: u64,
    /// When the interval ended.
    pub at: Time,
    epoch: Epoch,
}

/// Rounds rates in thousandths to whole numbers.
fn rounded(thousandths: Flow) -> Flow {
    thousandths.with(thousandths, |rate, _| rate.saturating_add(500) / 1_000)
}

impl Measurement {
    /// The rates, in whole numbers.
    pub fn flow(self) -> Flow {
        rounded(self.thousandths)
    }

    /// The measurement in a report. `before` is when the same leader last reported the region.
    fn of(report: &RegionReport, before: Option<Time>, now: Time) -> Option<Measurement> {
        let traffic = report.traffic;
        let interval_ms = traffic.interval_ms.or(before.map(|before| now.millis_since(before)));
        let interval_ms = interval_ms.filter(|interval_ms| *interval_ms >= MIN_INTERVAL_MS)?;
        let rate = |count: u64| count.saturating_mul(1_000_000) / interval_ms;
        let thousandths = Flow {
            requests: match traffic.interval_ms {
                Some(_) => rate(traffic.requests),
                None => traffic.requests_per_second.unwrap_or(0).saturating_mul(1_000),
            },
            bytes_read: rate(traffic.bytes_read),
            keys_read: rate(traffic.keys_read),
            bytes_written: rate(traffic.bytes_written),
            keys_written: rate(traffic.keys_written),
        };
        Some(Measurement { thousandths, interval_ms, at: now, epoch: report.region.epoch })
    }
}

impl Known {
    /// The measured rates, in thousandths.
    pub(super) fn measured(&self) -> Flow {
        self.measurement.as_ref().map(|measurement| measurement.thousandths).unwrap_or_default()
    }
}

impl Flows {
    /// The measured rates, as opposed to the schedulers' moving averages.
    pub fn measured(&self) -> MeasuredFlows<'_> {
        MeasuredFlows(self)
    }

    /// Drops a region's measurement if no newer one has arrived in time.
    pub fn expire(&mut self, region: RegionId, now: Time) {
        self.change_measurement(region, |last| {
            last.filter(|last| now.millis_since(last.at) < MAX_AGE_MS)
        });
    }

    pub(super) fn measure(&mut self, report: &RegionReport, before: Option<Time>, now: Time) {
        self.change_measurement(report.region.id, |last| {
            let last = last.filter(|last| last.epoch.is_same_range(report.region.epoch));
            Measurement::of(report, before, now).or(last)
        });
    }

    fn change_measurement(
        &mut self,
        region: RegionId,
        change: impl FnOnce(Option<Measurement>) -> Option<Measurement>,
    ) {
        let Some(known) = self.regions.get_mut(&region) else { return };
        let before = known.measured();
        let changed = change(known.measurement.as_deref().copied());
        match (&mut known.measurement, changed) {
            (Some(last), Some(changed)) => **last = changed,
            (last, changed) => *last = changed.map(Box::new),
        }
        if known.measured() != before {
            self.measured_stores.count(region, known, before, known.measured());
        }
    }
}

/// The measured rates of all regions and stores.
#[derive(Clone, Copy)]
pub struct MeasuredFlows<'a>(&'a Flows);

impl MeasuredFlows<'_> {
    /// The last measurement of a region. A region that has long been idle has none.
    pub fn last(self, region: RegionId) -> Option<Measurement> {
        self.0.regions.get(&region)?.measurement.as_deref().copied()
    }

    /// The rates of a region.
    pub fn of(self, region: RegionId) -> Flow {
        self.last(region).map(Measurement::flow).unwrap_or_default()
    }

    /// An upper bound on the number of regions that have traffic.
    pub fn max_used_regions(self) -> usize {
        self.0.regions.len()
    }

    /// The sum over the regions that a store leads.
    pub fn led_by(self, store: StoreId) -> Flow {
        self.0.measured_stores.get(store).map(|at| rounded(at.led)).unwrap_or_default()
    }

    /// The sum over the regions whose data a store holds. Only the writes are that store's work.
    pub fn held_by(self, store: StoreId) -> Flow {
        self.0.measured_stores.get(store).map(|at| rounded(at.held)).unwrap_or_default()
    }

    /// The busiest regions that a store leads, the busiest first.
    pub fn busiest_led(self, store: StoreId) -> Vec<RegionId> {
        self.0.measured_stores.get(store).map(|at| at.busiest_led.in_order()).unwrap_or_default()
    }

    /// The most written regions whose data a store holds, the most written first.
    pub fn busiest_held(self, store: StoreId) -> Vec<RegionId> {
        self.0.measured_stores.get(store).map(|at| at.busiest_held.in_order()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ReportBuilder, report};

    const REGION: RegionId = RegionId(1);

    fn region() -> ReportBuilder {
        report(1, "", "").voters(&[1, 2, 3])
    }

    /// Sends a report at `second`, of `reads` ten-byte reads in the interval before it.
    fn hear(flows: &mut Flows, region: ReportBuilder, second: u64, reads: u64, interval_ms: u64) {
        let mut report = region.requests(1_234).build();
        (report.traffic.requests, report.traffic.bytes_read) = (reads, 10 * reads);
        report.traffic.interval_ms = Some(interval_ms);
        flows.take_if_used(&report, None, Time::from_millis(second * 1_000));
    }

    fn requests(flows: &Flows) -> [u64; 3] {
        let (measured, stores) = (flows.measured(), [1, 2].map(StoreId));
        let led = stores.map(|store| measured.led_by(store).requests);
        [measured.of(REGION).requests, led[0], led[1]]
    }

    #[test]
    fn one_report_gives_the_full_rate_and_one_idle_report_gives_zero() {
        let mut flows = Flows::default();
        hear(&mut flows, region(), 10, 56_320, 10_000);
        assert_eq!(requests(&flows), [5_632, 5_632, 0]);
        assert_eq!(flows.measured().of(REGION).bytes_read, 56_320);
        assert_eq!(flows.measured().busiest_led(StoreId(1)), [REGION]);
        hear(&mut flows, region(), 20, 0, 10_000);
        assert_eq!(requests(&flows), [0; 3]);
        assert!(flows.measured().busiest_led(StoreId(1)).is_empty());
        assert!(flows.of(REGION).requests > 0, "the schedulers' average fades slowly");
    }

    #[test]
    fn rates_below_one_add_up_at_their_store() {
        let mut flows = Flows::default();
        for id in 1..=100 {
            hear(&mut flows, report(id, "", "").voters(&[1, 2, 3]), 10, 2, 10_000);
        }
        assert_eq!(requests(&flows), [0, 20, 0]);
    }

    #[test]
    fn a_rate_follows_its_leader_and_ends_when_no_leader_reports() {
        let mut flows = Flows::default();
        hear(&mut flows, region(), 10, 1_000, 10_000);
        hear(&mut flows, region().leader(2), 11, 0, 0);
        hear(&mut flows, region().leader(2), 11, 90, MIN_INTERVAL_MS - 1);
        flows.expire(REGION, Time::from_millis(10_000 + MAX_AGE_MS - 1));
        assert_eq!(requests(&flows), [100, 0, 100]);
        flows.expire(REGION, Time::from_millis(10_000 + MAX_AGE_MS));
        assert_eq!(requests(&flows), [0; 3]);
    }

    #[test]
    fn the_rate_of_a_range_is_not_shown_for_other_keys() {
        let mut flows = Flows::default();
        hear(&mut flows, region(), 10, 1_000, 10_000);
        let part = report(2, "", "m").voters(&[1, 2, 3]).version(2).build();
        flows.on_split(REGION, &part, Time::from_millis(11_000));
        assert_eq!((requests(&flows), flows.measured().last(RegionId(2))), ([0; 3], None));
        hear(&mut flows, report(1, "m", "").voters(&[1, 2, 3]).version(2), 12, 70, 1_000);
        assert_eq!(requests(&flows), [70, 70, 0]);
        // The first report after a merge.
        hear(&mut flows, region().version(3), 13, 70, 0);
        assert_eq!(requests(&flows), [0; 3]);
    }
}
