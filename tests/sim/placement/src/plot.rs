//! A scenario as a picture: how evenly everything is spread, over time. It is plain SVG, in colours that go with a
//! light page and a dark one.

use std::fmt::Write as _;

use crate::outcome::{EVEN, Outcome, Sample};

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 300.0;
/// The margins for the axes and the legend.
const LEFT: f64 = 48.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 34.0;
const BOTTOM: f64 = 34.0;
/// The highest part of the mean that is drawn. What is above runs along the edge.
const HIGHEST: f64 = 3.0;
/// Parts of an axis.
const AXIS_TICKS: u32 = 4;

type Line = (&'static str, &'static str, fn(&Sample) -> f64);

/// The line that is drawn only where a table is scattered.
const TABLE: &str = "table";

/// The store that has most of each, as a part of the mean.
const LINES: [Line; 4] = [
    ("leaders", "#3b82f6", |sample| sample.leaders.most),
    ("data", "#f59e0b", |sample| sample.data.most),
    ("requests", "#ef4444", |sample| sample.load.most),
    (TABLE, "#10b981", |sample| sample.table.most),
];

/// The scenario as a document in SVG.
pub fn svg(outcome: &Outcome) -> String {
    let samples = &outcome.samples;
    let most = |sample: &Sample| LINES.iter().map(|(.., of)| of(sample)).fold(1.0, f64::max);
    let top = samples.iter().map(most).fold(1.0 + 2.0 * EVEN, f64::max).min(HIGHEST);
    let minutes = outcome.minutes.max(1) as f64;
    let x = |minute: f64| LEFT + (WIDTH - LEFT - RIGHT) * minute / minutes;
    let y = |part: f64| {
        let height = (part.min(top) - 1.0) / (top - 1.0);
        HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * height
    };
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"12\" fill=\"#808080\">\n<title>{}: the fullest store, \
         as a part of the mean</title>\n",
        outcome.scenario
    );
    // Writing to a string does not fail.
    let mut add = |line: String| {
        let _ = writeln!(out, "{line}");
    };
    for tick in 0..=AXIS_TICKS {
        let share = f64::from(tick) / f64::from(AXIS_TICKS);
        let (minute, part) = (minutes * share, 1.0 + (top - 1.0) * share);
        let (right, low) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
        add(format!(
            "<path d=\"M{LEFT} {0:.1}H{right}\" stroke=\"#808080\" stroke-opacity=\"0.3\"/>\
             <text x=\"{1}\" y=\"{2:.1}\" text-anchor=\"end\">{part:.2}</text>\
             <text x=\"{3:.1}\" y=\"{4}\" text-anchor=\"middle\">{minute:.0} min</text>",
            y(part),
            LEFT - 6.0,
            y(part) + 4.0,
            x(minute),
            low + 18.0
        ));
    }
    let has_table = samples.iter().any(|sample| sample.table.most > 1.0);
    let lines = LINES.iter().filter(|(name, ..)| *name != TABLE || has_table);
    for (number, (name, colour, of)) in lines.enumerate() {
        let points: Vec<_> = samples
            .iter()
            .map(|sample| format!("{:.1},{:.1}", x(sample.second as f64 / 60.0), y(of(sample))))
            .collect();
        add(format!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>\
             <text x=\"{}\" y=\"18\" fill=\"{colour}\">{name}</text>",
            points.join(" "),
            LEFT + 90.0 * number as f64
        ));
    }
    add("</svg>".to_owned());
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::{Record, Spread};

    #[test]
    fn every_line_has_a_point_for_each_sample_and_stays_in_the_picture() {
        let spread = |most| Spread { most, least: 1.0 };
        let sample = |minute: u64| Sample {
            second: minute * 60,
            leaders: spread(20.0),
            data: spread(1.0),
            replicas: spread(1.0),
            load: spread(1.0 + minute as f64),
            table: spread(2.0),
            operators: 0,
        };
        let record = Record { samples: (0..=10).map(sample).collect(), ..Record::default() };
        let picture = svg(&record.outcome("a test", 10));
        let lines: Vec<_> = picture.lines().filter(|line| line.starts_with("<polyline")).collect();
        assert_eq!(lines.len(), LINES.len());
        for line in lines {
            let points = line.split('"').nth(1).expect("points");
            let coordinates =
                points.split(' ').map(|point| point.split_once(',').expect("two numbers"));
            let coordinates: Vec<(f64, f64)> = coordinates
                .map(|(x, y)| (x.parse().expect("a number"), y.parse().expect("a number")))
                .collect();
            assert_eq!(coordinates.len(), 11);
            let is_inside = |(x, y): &(f64, f64)| {
                (LEFT..=WIDTH - RIGHT).contains(x) && (TOP..=HEIGHT - BOTTOM).contains(y)
            };
            assert!(coordinates.iter().all(is_inside), "{line}");
        }
    }
}
