//! The plot of latency against throughput, as SVG: updates from more and more clients, on Esker and on
//! etcd. Latency has a logarithmic axis.

use crate::cases::{Case, Load, PLOTTED_CLIENTS, System};
use crate::results::{P50_US, P99_US, RATE, Results, number};

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 400.0;
/// The edges of the area inside the axes.
const LEFT: f64 = 70.0;
const RIGHT: f64 = 690.0;
const TOP: f64 = 60.0;
const BOTTOM: f64 = 350.0;
const MAX_RATE_TICKS: f64 = 8.0;
const INK: &str = "#333";

struct Point {
    clients: usize,
    rate: f64,
    /// The median and the 99th percentile.
    latencies_ms: [f64; 2],
}

fn points(results: &Results, system: System) -> Vec<Point> {
    let point = |clients: usize| {
        let of = |metric| results.median(Case { load: Load::updates(clients), system }, metric);
        Some(Point {
            clients,
            rate: of(RATE)?,
            latencies_ms: [of(P50_US)? / 1e3, of(P99_US)? / 1e3],
        })
    };
    PLOTTED_CLIENTS.into_iter().filter_map(point).collect()
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, content: &str) -> String {
    format!(
        r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}" fill="{colour}">{content}</text>"#
    )
}

fn line(points: &[(f64, f64)], colour: &str, style: &str) -> String {
    let points: Vec<_> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    format!(r#"<polyline points="{}" fill="none" stroke="{colour}" {style}/>"#, points.join(" "))
}

/// `None` unless Esker has two points.
pub fn svg(results: &Results) -> Option<String> {
    let mut series = vec![
        ("Esker", "#0b63c5", points(results, System::Esker)),
        ("etcd", "#c2500a", points(results, System::Etcd)),
    ];
    series[0].2.get(1)?;
    series.retain(|(.., points)| !points.is_empty());
    let all = || series.iter().flat_map(|(.., points)| points);
    let fastest = all().map(|point| point.rate).reduce(f64::max)?;
    let mut steps = (0..9).flat_map(|power| [1.0, 2.0, 5.0].map(|it| it * 10_f64.powi(power)));
    let step = steps.find(|step| fastest / step <= MAX_RATE_TICKS)?;
    let ticks = (fastest / step).ceil();
    let low = all().map(|point| point.latencies_ms[0].log10()).reduce(f64::min)?.floor();
    let high = all().map(|point| point.latencies_ms[1].log10()).reduce(f64::max)?.floor() + 1.0;
    let x = |rate: f64| LEFT + (RIGHT - LEFT) * rate / (ticks * step);
    let y = |ms: f64| BOTTOM - (BOTTOM - TOP) * (ms.log10() - low) / (high - low);

    let mut parts = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" font-family="sans-serif" font-size="13">"#
        ),
        r#"<rect width="100%" height="100%" fill="white"/>"#.into(),
        text(
            LEFT,
            22.0,
            "start",
            INK,
            "Updates of 1,000 bytes on three nodes, by number of clients",
        ),
        text(LEFT, 44.0, "start", INK, "solid: median latency; dashed: 99th percentile"),
        text((LEFT + RIGHT) / 2.0, HEIGHT - 10.0, "middle", INK, "updates a second"),
    ];
    for rate in (0..=ticks as u32).map(|tick| f64::from(tick) * step) {
        parts.push(line(&[(x(rate), TOP), (x(rate), BOTTOM)], "#ddd", ""));
        parts.push(text(x(rate), BOTTOM + 18.0, "middle", INK, &number(Some(rate), 0)));
    }
    for ms in (low as i32..=high as i32).map(|power| 10_f64.powi(power)) {
        parts.push(line(&[(LEFT, y(ms)), (RIGHT, y(ms))], "#ddd", ""));
        parts.push(text(LEFT - 8.0, y(ms) + 4.0, "end", INK, &format!("{ms} ms")));
    }
    for (order, (name, colour, points)) in series.iter().enumerate() {
        parts.push(text(RIGHT, 22.0 + 22.0 * order as f64, "end", colour, &format!("● {name}")));
        let styles = [r#"stroke-width="2.5""#, r#"stroke-width="1.5" stroke-dasharray="5 4""#];
        for (percentile, style) in styles.into_iter().enumerate() {
            let at = |point: &Point| (x(point.rate), y(point.latencies_ms[percentile]));
            parts.push(line(&points.iter().map(at).collect::<Vec<_>>(), colour, style));
        }
        for point in points {
            let (x, y) = (x(point.rate), y(point.latencies_ms[0]));
            parts.push(format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="4" fill="{colour}"/>"#));
            parts.push(text(x + 6.0, y + 16.0, "start", colour, &point.clients.to_string()));
        }
    }
    Some(parts.join("\n") + "\n</svg>\n")
}
