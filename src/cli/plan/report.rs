//! What `distkv plan` prints, and the file that it writes.

use std::cmp::Reverse;
use std::path::Path;

use distkv_sim::nodes::max_sequences;
use distkv_sim::plan::{Cell, Layout, Limit, MAX_GPUS, ModelProfile, Percentiles, Planner};
use serde::Serialize;
use serde_json::{Value, json};

use super::comparison::Compared;
use super::{Args, Named, layout_file};
use crate::cli::model::plan::Sizes;
use crate::cli::output::outln;

/// The layouts that are shown after the best.
const ALTERNATIVES: usize = 3;

#[derive(Serialize)]
struct Served {
    #[serde(skip)]
    index: usize,
    name: String,
    /// In the given load.
    requests_s: f64,
    #[serde(flatten)]
    p90: Percentiles,
    #[serde(skip_serializing_if = "Option::is_none")]
    kv_bytes: Option<u64>,
}

/// An entry of the file's `layout`.
#[derive(Serialize)]
struct Entry {
    gpus: usize,
    instances: usize,
    #[serde(flatten)]
    sizes: Sizes,
    /// A multiple of the load.
    capacity: f64,
    simulated: bool,
    limit: Limit,
    models: Vec<Served>,
}

#[derive(Serialize)]
struct Rated {
    gpus: usize,
    capacity: f64,
    entries: Vec<Entry>,
}

#[derive(Serialize)]
pub struct Report {
    /// The best first.
    layouts: Vec<Rated>,
    /// For the load and its headroom.
    fewest_gpus: Option<usize>,
    /// Of all models together.
    load_requests_s: f64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    comparison: Vec<Assignment>,
}

#[derive(Serialize)]
struct Assignment {
    #[serde(flatten)]
    compared: Compared,
    layout: Vec<String>,
    limited_by: Option<String>,
}

impl Entry {
    fn new((named, models): (&[Named], &[ModelProfile]), planner: &mut Planner<'_>, cell: &Cell) -> Self {
        let prediction = planner.predict(cell);
        let (variant, instances) = cell.instances();
        let variant = &models[cell.models()[0]].variants[variant];
        let served = |((&index, p90), kv_bytes): ((&usize, _), _)| Served {
            index,
            name: named[index].name().into(),
            requests_s: models[index].load.requests_s(),
            p90,
            kv_bytes,
        };
        Self {
            gpus: planner.gpus(cell),
            instances,
            sizes: Sizes {
                tensor_parallel_size: variant.cost.ranks as usize,
                pipeline_parallel_size: variant.cost.stages as usize,
                decode_context_parallel_size: variant.token_ranks,
            },
            capacity: prediction.capacity,
            simulated: prediction.is_simulated,
            limit: prediction.limit,
            models: cell.models().iter().zip(prediction.latencies).zip(prediction.pools).map(served).collect(),
        }
    }

    fn arrangement(&self) -> String {
        if self.models.len() > 1 { "resident group".into() } else { format!("{} × {}", self.instances, self.sizes) }
    }

    fn options(&self, named: &[Named]) -> anyhow::Result<Value> {
        let model = |served: &Served| {
            let mut options = layout_file::model_options(&named[served.index])?;
            served.kv_bytes.iter().for_each(|bytes| options["kv-memory"] = json!(format!("{}MiB", bytes >> 20)));
            anyhow::Ok(options)
        };
        let mut models = self.models.iter().map(model).collect::<anyhow::Result<Vec<_>>>()?;
        if models.len() > 1 {
            return Ok(json!({"models": models, "max-resident": models.len()}));
        }
        let mut options = models.remove(0);
        let Sizes { tensor_parallel_size: tensor, .. } = self.sizes;
        let numbers = [
            ("instances", self.instances, 1),
            ("tensor-parallel-size", tensor, 1),
            ("pipeline-parallel-size", self.sizes.pipeline_parallel_size, 1),
            ("decode-context-parallel-size", self.sizes.decode_context_parallel_size, 1),
            ("max-sequences", max_sequences(tensor), max_sequences(1)),
        ];
        numbers
            .into_iter()
            .filter(|(_, value, default)| value != default)
            .for_each(|(name, value, _)| options[name] = json!(value));
        Ok(options)
    }
}

impl Report {
    pub(super) fn new(
        models: (&[Named], &[ModelProfile]),
        planner: &mut Planner<'_>,
        layouts: &[Layout],
        fewest_gpus: Option<usize>,
    ) -> Self {
        let rated = |layout: &Layout| {
            let mut entries = Vec::from_iter(layout.iter().map(|cell| Entry::new(models, planner, cell)));
            // Each tensor size divides the larger ones and a host's GPUs, so in this order no stage crosses a host.
            entries.sort_by_key(|entry| Reverse((entry.sizes.tensor_parallel_size, entry.gpus)));
            Rated { gpus: entries.iter().map(|entry| entry.gpus).sum(), capacity: planner.capacity_of(layout), entries }
        };
        Self {
            layouts: layouts.iter().take(1 + ALTERNATIVES).map(rated).collect(),
            fewest_gpus,
            load_requests_s: models.1.iter().map(|model| model.load.requests_s()).sum(),
            comparison: Vec::new(),
        }
    }

    pub(super) fn add_comparison(
        &mut self,
        models: (&[Named], &[ModelProfile]),
        planner: &mut Planner<'_>,
        compared: impl IntoIterator<Item = Compared>,
    ) {
        self.comparison.extend(compared.into_iter().map(|compared| {
            let mut describe = |cell| summary(&Entry::new(models, planner, cell));
            let result = compared.result.as_ref();
            let layout = result.iter().flat_map(|result| &result.layout).map(&mut describe).collect();
            Assignment { layout, limited_by: result.map(|result| describe(&result.weakest)), compared }
        }));
    }

    fn print_comparison(&self) {
        outln!("\nTen simulated minutes give these capacities:\n");
        for Assignment { compared: Compared { assignment, result }, limited_by, .. } in &self.comparison {
            let Some((result, limit)) = result.as_ref().zip(limited_by.as_ref()) else {
                outln!("    none  {assignment}");
                continue;
            };
            outln!("{:8.2}  {assignment:22}  limited by {limit}", result.capacity);
            if result.refused > 0 {
                outln!("{:34}refuses {} requests as too long", "", result.refused);
            }
        }
    }

    /// Writes the best layout to `--out`.
    pub(super) fn write(&self, args: &Args, named: &[Named]) -> anyhow::Result<()> {
        let best = &self.layouts[0];
        if let Some(path) = &args.out {
            let layout = best.entries.iter().map(|entry| entry.options(named)).collect::<anyhow::Result<Vec<_>>>()?;
            let text = layout_file::text(&layout, best.gpus, usize::from(args.gpus_per_host).min(best.gpus))?;
            if is_stdout(args) {
                outln!("{}", text.trim_end());
                return Ok(());
            }
            layout_file::FILE.write(path, &text)?;
        }
        Ok(())
    }

    pub(super) fn emit(&self, args: &Args) {
        match args.json {
            _ if is_stdout(args) => {}
            true => outln!("{:#}", json!(self)),
            false => self.print(args),
        }
    }

    fn print(&self, args: &Args) {
        let best = &self.layouts[0];
        let gpu = args.gpu.name;
        outln!("The load has {:.3} requests per second.", self.load_requests_s);
        outln!(
            "{} of {} {gpu} GPUs carry {:.2} times the load within the objectives.",
            best.gpus,
            args.gpus,
            best.capacity
        );
        match self.fewest_gpus {
            Some(gpus) => outln!("The load itself needs {gpus}, with headroom for its variation.\n"),
            None => outln!("The load itself needs more than {MAX_GPUS}.\n"),
        }
        let width = best
            .entries
            .iter()
            .flat_map(|entry| &entry.models)
            .map(|model| model.name.chars().count())
            .fold(5, usize::max);
        let row = |[gpus, arrangement, model, capacity, rate, first, per_token, limit]: [&str; 8]| {
            let line = format!(
                "{gpus:>4}  {arrangement:22}  {model:width$}  {capacity:>9}  {rate:>10}  {first:>8}  {per_token:>9}  {limit}"
            );
            outln!("{}", line.trim_end());
        };
        row(["GPUs", "instances", "model", "capacity", "requests/s", "TTFT", "per token", "limited by"]);
        for entry in &best.entries {
            let capacity = format!("{}{:.2}", if entry.simulated { "" } else { "~" }, entry.capacity);
            let limit = match entry.limit {
                Limit::StepTime => "time per token",
                Limit::Memory => "KV memory",
                Limit::BatchSize => "--max-sequences",
                Limit::Compute => "compute",
            };
            let mut shared = [entry.gpus.to_string(), entry.arrangement(), capacity, limit.into()];
            for Served { name, requests_s, p90, .. } in &entry.models {
                let [gpus, arrangement, capacity, limit] = std::mem::take(&mut shared);
                let [first, per_token] = [p90.first_token_s, p90.per_token_s].map(|s| format!("{:.0} ms", 1e3 * s));
                let rate = format!("{:.2}", requests_s * entry.capacity);
                row([&gpus, &arrangement, name, &capacity, &rate, &first, &per_token, &limit]);
            }
        }
        for (number, Rated { capacity, entries, .. }) in self.layouts.iter().enumerate().skip(1) {
            let is_new = |entry: &&Entry| best.entries.iter().all(|other| summary(other) != summary(entry));
            let changes = Vec::from_iter(entries.iter().filter(is_new).map(summary)).join("; ");
            let is_estimate = entries.iter().any(|entry| !entry.simulated && entry.capacity <= *capacity);
            let capacity = format!("{}{capacity:.2}", if is_estimate { "~" } else { "" });
            outln!("{}{capacity:>8}  {changes}", if number == 1 { "\nThe next best layouts differ in:\n" } else { "" });
        }
        if !self.comparison.is_empty() {
            self.print_comparison();
        }
        let times = if args.measured.is_empty() { "" } else { ", and scaled by --measured" };
        outln!(
            "\nCapacities are multiples of the load; those with ~ are estimated, and the others corrected by simulation.\n\
             Requests/s are at the capacity. Latencies are p90s at the given load, or at the capacity if that is lower.\n\
             Step times are derived from each model's shape and the GPU's published rates{times}."
        );
    }
}

/// True if the layout's file takes the place of the report.
fn is_stdout(args: &Args) -> bool {
    args.out.as_deref() == Some(Path::new("-"))
}

fn summary(entry: &Entry) -> String {
    let names = Vec::from_iter(entry.models.iter().map(|model| &model.name[..])).join(" + ");
    if entry.models.len() > 1 { names } else { format!("{names} on {}", entry.arrangement()) }
}
