//! Throughput per GPU against the speed that each user sees, for rising numbers of users.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Result, ensure};
use plotters::prelude::*;
use serde::Serialize;

pub(super) const SPEED_AXIS: &str = "tokens/s per user that 90% of the requests reach";

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct CurvePoint {
    /// What was measured. The points of one system form a curve.
    pub system: String,
    pub users: usize,
    /// Those that count. Percentiles of few requests say little.
    pub requests: u64,
    /// The inverse of the p90 time per output token; 0 if no request had two tokens.
    pub user_tokens_s: f64,
    /// Output tokens.
    pub gpu_tokens_s: f64,
    pub ttft_p90_ms: f64,
    pub ttft_p99_ms: f64,
}

impl CurvePoint {
    /// The value of [`user_tokens_s`](Self::user_tokens_s) for this time per token.
    pub fn speed(tpot_p90_ms: f64) -> f64 {
        if tpot_p90_ms > 0.0 { 1e3 / tpot_p90_ms } else { 0.0 }
    }
}

pub fn table(points: &[CurvePoint]) -> String {
    let width = points.iter().map(|point| point.system.chars().count()).max().unwrap_or(0);
    let mut text =
        format!("{:width$}  users  requests  p90 tokens/s per user  tokens/s per GPU  TTFT p90, s  p99, s\n", "");
    for CurvePoint { system, users, requests, user_tokens_s, gpu_tokens_s, ttft_p90_ms, ttft_p99_ms } in points {
        let p90 = ttft_p90_ms / 1e3;
        let p99 = ttft_p99_ms / 1e3;
        let _ = writeln!(
            text,
            "{system:width$}  {users:5}  {requests:8}  {user_tokens_s:21.1}  {gpu_tokens_s:16.1}  {p90:11.2}  {p99:6.2}"
        );
    }
    text
}

/// Writes an SVG file.
pub(super) fn draw(title: &str, points: &[CurvePoint], path: &Path) -> Result<()> {
    let most = |of: fn(&CurvePoint) -> f64| 1.1 * points.iter().map(of).fold(0.0, f64::max);
    let right = most(|point| point.user_tokens_s).max(1.0);
    let top = most(|point| point.gpu_tokens_s);
    ensure!(top > 0.0, "no token has arrived within the measurement");
    let root = SVGBackend::new(path, (800, 480)).into_drawing_area();
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .caption(title, ("sans-serif", 18))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..right, 0.0..top)?;
    let whole = |value: &f64| format!("{value}");
    let mut mesh = chart.configure_mesh();
    mesh.x_desc(SPEED_AXIS).y_desc("output tokens/s per GPU").x_label_formatter(&whole).y_label_formatter(&whole);
    mesh.max_light_lines(0).draw()?;
    let mut sorted = Vec::from_iter(points);
    sorted.sort_by_key(|point| (&point.system, point.users));
    let curves = Vec::from_iter(sorted.chunk_by(|a, b| a.system == b.system));
    for (index, curve) in curves.iter().enumerate() {
        let style = HSLColor(index as f64 / curves.len() as f64, 0.75, 0.42).stroke_width(2);
        let at = |point: &&CurvePoint| (point.user_tokens_s, point.gpu_tokens_s);
        let line = chart.draw_series(LineSeries::new(curve.iter().map(at), style.filled()).point_size(3))?;
        line.label(&curve[0].system).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
        let users = |point: &&CurvePoint| Text::new(point.users.to_string(), (5, -14), ("sans-serif", 12));
        chart.draw_series(curve.iter().map(|point| EmptyElement::at(at(point)) + users(point)))?;
    }
    chart.configure_series_labels().position(SeriesLabelPosition::LowerLeft).label_font(("sans-serif", 13)).draw()?;
    Ok(root.present()?)
}
