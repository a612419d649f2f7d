//! The SVG plot of latency against throughput, for updates by a growing number of clients on Esker
//! and on etcd.

use plotters::prelude::*;

use crate::cases::{Case, Load, PLOTTED_CLIENTS, System};
use crate::driver::Outcome;
use crate::results::{P50_US, P99_US, RATE, Results, number};

const TITLE: &str = "Updates of 1,000 bytes on three nodes, by number of clients";
const FONT: &str = "sans-serif";

struct Point {
    clients: usize,
    rate: f64,
    p50_ms: f64,
    p99_ms: f64,
}

fn points(results: &Results, system: System) -> Vec<Point> {
    let point = |clients: usize| {
        let of = |metric| results.median(Case { load: Load::updates(clients), system }, metric);
        let (p50_ms, p99_ms) = (of(P50_US)? / 1e3, of(P99_US)? / 1e3);
        Some(Point { clients, rate: of(RATE)?, p50_ms, p99_ms })
    };
    PLOTTED_CLIENTS.into_iter().filter_map(point).collect()
}

/// Returns `None` if Esker has fewer than two points.
pub fn svg(results: &Results) -> Outcome<Option<String>> {
    let series = [
        ("Esker", RGBColor(11, 99, 197), points(results, System::Esker)),
        ("etcd", RGBColor(194, 80, 10), points(results, System::Etcd)),
    ];
    if series[0].2.len() < 2 {
        return Ok(None);
    }
    let mut svg = String::new();
    draw(&series, &mut svg)?;
    Ok(Some(svg))
}

fn draw(series: &[(&str, RGBColor, Vec<Point>)], svg: &mut String) -> Outcome<()> {
    let all = || series.iter().flat_map(|(.., points)| points);
    let max_rate = all().map(|point| point.rate).fold(0.0, f64::max);
    let min_ms = all().map(|point| point.p50_ms).fold(f64::INFINITY, f64::min);
    let max_ms = all().map(|point| point.p99_ms).fold(0.0, f64::max);

    let area = SVGBackend::with_string(svg, (720, 400)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(TITLE, (FONT, 20))
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(56)
        .build_cartesian_2d(0.0..max_rate * 1.1, (min_ms / 2.0..max_ms * 2.0).log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style((FONT, 15))
        .x_desc("updates a second")
        .y_desc("ms (solid: median; dashed: 99th percentile)")
        .x_label_formatter(&|rate: &f64| number(Some(*rate), 0))
        .draw()?;
    for (name, colour, points) in series.iter().filter(|(.., points)| !points.is_empty()) {
        let medians: Vec<_> = points.iter().map(|point| (point.rate, point.p50_ms)).collect();
        let tails: Vec<_> = points.iter().map(|point| (point.rate, point.p99_ms)).collect();
        let solid = colour.filled().stroke_width(2);
        chart
            .draw_series(LineSeries::new(medians, solid).point_size(4))?
            .label(*name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], solid));
        chart.draw_series(DashedLineSeries::new(tails, 5, 4, colour.stroke_width(1)))?;
        chart.draw_series(points.iter().map(|point| {
            Text::new(format!("  {}", point.clients), (point.rate, point.p50_ms), (FONT, 15))
        }))?;
    }
    let corner = SeriesLabelPosition::LowerRight;
    chart.configure_series_labels().position(corner).label_font((FONT, 15)).draw()?;
    Ok(area.present()?)
}
