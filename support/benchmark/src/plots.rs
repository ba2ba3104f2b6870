//! How cost grows with the load, as drawings for the documentation.

use std::path::Path;
use std::time::Duration;

use plotters::prelude::*;

use super::Bench;
use super::http::{order_service, posts};
use super::pair::Pair;
use super::relay::Outbox;
use test_support::screen::{print_line, step};

/// Orders a second.
const RATES: [u64; 8] = [50, 100, 200, 400, 600, 800, 1_000, 1_200];
/// Millions of published events that the outbox keeps.
const KEPT: [f64; 6] = [0.0, 0.5, 1.0, 2.0, 3.0, 4.0];
/// Connections of clients.
const CLIENTS: [usize; 9] = [1, 2, 4, 8, 16, 32, 64, 96, 128];

const SIZE: (u32, u32) = (720, 360);
const COLOURS: [RGBColor; 2] = [RGBColor(31, 119, 180), RGBColor(214, 39, 40)];

/// Measured points under a name.
type Line = (&'static str, Vec<(f64, f64)>);

/// Measures and draws each plot into `folder`.
pub async fn plot(bench: &Bench, folder: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)?;
    let length = bench.load_for / 4;
    let lines = step("latency as orders grow", latency(bench, length)).await?;
    draw(&folder.join("latency.svg"), ["orders a second", "ms from POST to paid"], &lines)?;
    let lines = step("relay as kept events grow", kept(bench)).await?;
    draw(&folder.join("kept.svg"), ["million published events kept", "events relayed a second"], &lines)?;
    let lines = step("orders as connections grow", connections(bench, length)).await?;
    draw(&folder.join("connections.svg"), ["connections of clients", "orders placed a second"], &lines)?;
    print_line!("The drawings are in {}.", folder.display());
    Ok(())
}

async fn latency(bench: &Bench, length: Duration) -> anyhow::Result<Vec<Line>> {
    let pair = Pair::start(bench).await?;
    let (mut median, mut slow) = (Vec::new(), Vec::new());
    for rate in RATES {
        let (_, to_paid) = pair.latencies(rate, length).await?;
        median.push((rate as f64, to_paid.p50));
        slow.push((rate as f64, to_paid.p99));
    }
    Ok(vec![("half of the orders", median), ("99 of 100 orders", slow)])
}

async fn kept(bench: &Bench) -> anyhow::Result<Vec<Line>> {
    let outbox = Outbox::new(bench, 0).await?;
    let (mut points, mut has) = (Vec::new(), 0);
    for kept in KEPT {
        // Each drain leaves its events behind, published.
        let wanted = has.max((kept * 1e6) as u64 / bench.smaller);
        outbox.fill(wanted - has, true).await?;
        points.push((wanted as f64 / 1e6, outbox.drain(1).await?));
        has = wanted + outbox.events;
    }
    Ok(vec![("one relay", points)])
}

async fn connections(bench: &Bench, length: Duration) -> anyhow::Result<Vec<Line>> {
    let nats = bench.nats().await?;
    let (service, _) = order_service(bench, nats.url(), "off").await?;
    let mut points = Vec::new();
    for clients in CLIENTS {
        points.push((clients as f64, posts(&service, clients, length).await));
    }
    Ok(vec![("order-service", points)])
}

fn draw(file: &Path, [x, y]: [&str; 2], lines: &[Line]) -> anyhow::Result<()> {
    let points = || lines.iter().flat_map(|(_, points)| points);
    let most = |of: fn(&(f64, f64)) -> f64| points().map(of).fold(0.0, f64::max) * 1.05;
    let area = SVGBackend::new(file, SIZE).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..most(|point| point.0), 0.0..most(|point| point.1))?;
    let number = |value: &f64| ((value * 10.0).round() / 10.0).to_string();
    let mut mesh = chart.configure_mesh();
    mesh.x_desc(x).y_desc(y).x_label_formatter(&number).y_label_formatter(&number);
    mesh.light_line_style(TRANSPARENT).label_style(("sans-serif", 13)).draw()?;
    for ((name, points), colour) in std::iter::zip(lines, COLOURS) {
        let drawn = chart.draw_series(LineSeries::new(points.iter().copied(), colour.stroke_width(2)).point_size(3))?;
        drawn.label(*name).legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], colour.stroke_width(2)));
    }
    if lines.len() > 1 {
        let mut names = chart.configure_series_labels();
        names.position(SeriesLabelPosition::UpperLeft).border_style(BLACK.mix(0.3)).background_style(WHITE).draw()?;
    }
    area.present()?;
    Ok(())
}
