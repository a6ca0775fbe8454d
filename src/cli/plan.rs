//! `distkv plan`: divides GPUs among models, and writes the layout that `distkv serve --config` starts.

mod comparison;
mod layout_file;
mod loads;
mod periods;
mod report;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use distkv_cluster::control::residency_row::MAX_MODELS;
use distkv_command::args::model::{self as model_arg, Edition};
use distkv_model::load::ModelFiles;
use distkv_sim::capacity::Objectives;
use distkv_sim::plan::{Load, MAX_GPUS, ModelProfile, Planner, ROUNDS, Trial};
use distkv_sim::report::Violation;
use distkv_support::log::status_line;
use distkv_support::progress_style;
use indicatif::ProgressBar;
use rayon::prelude::*;

use super::model::costs::{Derivation, Measured};
use super::model::gpus::{self, Gpu, HOST_GPUS};

/// Arguments of `distkv plan`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    distkv plan chat=Qwen/Qwen3-32B small=Qwen/Qwen3-8B --gpu h100 --gpus 8 --rate chat=2,1500,400 --out plan.yaml\n  \
    distkv plan Qwen/Qwen3-32B Qwen/Qwen3-8B --gpu h200 --gpus 16 --trace usage/")]
pub struct Args {
    /// Each is a model's files, its config.json, or org/name on the Hub. No weights are downloaded. NAME is what the load and
    /// the clients call it.
    #[arg(value_name = "[NAME=]MODEL", required = true)]
    models: Vec<String>,
    /// A further served name of the model NAME.
    #[arg(long, value_name = "NAME=ALIAS")]
    alias: Vec<String>,
    /// A LoRA adapter of the model NAME. Its requests count as the model's.
    #[arg(long, value_name = "NAME=ADAPTER=PATH")]
    lora: Vec<String>,
    /// The kind of GPU: gh200, h200, h100, a100, a100-40gb or l40s. With another size of memory, it is as in h100:94GiB.
    #[arg(long, value_parser = gpus::named)]
    gpu: Gpu,
    /// The GPUs of all hosts together.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_GPUS as i64))]
    gpus: u16,
    /// The GPUs of one host.
    #[arg(long, value_name = "N", default_value_t = HOST_GPUS as u8, value_parser = clap::value_parser!(u8).range(1..=HOST_GPUS as i64))]
    gpus_per_host: u8,
    #[command(flatten)]
    load: loads::LoadArgs,
    /// The objective for each model's p90 time to first token.
    #[arg(long, value_name = "MS", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    limit_ttft_ms: u32,
    /// The objective for each model's p90 of a request's mean time per output token.
    #[arg(long, value_name = "MS", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit_tpot_ms: u32,
    /// Scale a model's step times to those that `distkv bench model --json FILE` has measured on such a GPU.
    #[arg(long, value_name = "NAME=FILE")]
    measured: Vec<String>,
    /// Also simulate ten minutes of the plan, and of the best assignments of whole GPUs and of fixed parts of GPUs. With
    /// TRACE, they all get that load instead of the one that they were made for. This takes minutes.
    #[arg(long, value_name = "TRACE", require_equals = true)]
    compare: Option<Option<PathBuf>>,
    /// Write the layout to this file, for `distkv serve --config`. A file that has been edited is not replaced.
    #[arg(long, value_name = "FILE", value_parser = layout_file::FILE.parser())]
    out: Option<PathBuf>,
    /// Print JSON instead of tables.
    #[arg(long)]
    json: bool,
}

/// A model of the command line.
struct Named {
    /// Set if the command line has given one.
    given_name: Option<String>,
    /// Those whose requests in a trace count as its own.
    other_names: Vec<String>,
    aliases: Vec<String>,
    /// The name and the path of each.
    adapters: Vec<(String, String)>,
    /// What a node calls it without a given name.
    own_name: String,
    path: PathBuf,
}

impl Named {
    fn name(&self) -> &str {
        self.given_name.as_ref().unwrap_or(&self.own_name)
    }

    /// Those under which the layout serves it or its adapters.
    fn served_names(&self) -> impl Iterator<Item = &str> {
        let further = self.aliases.iter().chain(self.adapters.iter().map(|(name, _)| name));
        std::iter::once(self.name()).chain(further.map(String::as_str))
    }

    fn all_names(&self) -> impl Iterator<Item = &str> {
        self.served_names().chain(self.other_names.iter().map(String::as_str))
    }
}

/// The model that the `NAME=` of an option's value refers to, and the rest of the value.
fn of_model<'a>(models: &[Named], option: &str, value: &'a str) -> anyhow::Result<(usize, &'a str)> {
    let (name, rest) = value.split_once('=').with_context(|| format!("{option} {value}: it must begin with NAME="))?;
    let names = || Vec::from_iter(models.iter().map(Named::name)).join(", ");
    let index = models.iter().position(|model| model.name() == name);
    Ok((index.with_context(|| format!("{option} {value}: {name} is none of the models, which are {}", names()))?, rest))
}

fn add_names(args: &Args, models: &mut [Named]) -> anyhow::Result<()> {
    for value in &args.alias {
        let (index, alias) = of_model(models, "--alias", value)?;
        models[index].aliases.push(alias.into());
    }
    for value in &args.lora {
        let (index, adapter) = of_model(models, "--lora", value)?;
        let (name, path) =
            adapter.split_once('=').with_context(|| format!("--lora {value}: give NAME=ADAPTER=PATH"))?;
        models[index].adapters.push((name.into(), path.into()));
    }
    let mut seen = BTreeSet::new();
    for model in &*models {
        let counted = model.other_names.iter().filter(|name| model.served_names().all(|served| served != *name));
        for name in model.served_names().chain(counted.map(String::as_str)) {
            ensure!(!name.is_empty() && seen.insert(name), "the name `{name}` is empty, or is given twice");
        }
    }
    // As an alias, an adapter's name would run its requests on the base model.
    for model in models.iter().filter(|_| args.out.is_some()) {
        for name in model.other_names.iter().filter(|name| model.served_names().all(|served| served != *name)) {
            let model = model.name();
            status_line(format_args!(
                "the layout lacks {name}; add --alias {model}={name} or --lora {model}={name}=PATH"
            ));
        }
    }
    Ok(())
}

struct Inputs {
    named: Vec<Named>,
    models: Vec<ModelProfile>,
    /// Each model's load in the trace of `--compare`.
    unseen: Option<Vec<Load>>,
}

fn read(args: &Args) -> anyhow::Result<Inputs> {
    ensure!(args.models.len() <= MAX_MODELS, "a plan has at most {MAX_MODELS} models");
    let mut named = Vec::<Named>::new();
    let mut files = Vec::new();
    for word in &args.models {
        let (name, path) = word.split_once('=').filter(|_| !PathBuf::from(word).exists()).unzip();
        let path = PathBuf::from(path.unwrap_or(word));
        let model = model_arg::preview(&path, &Edition::default()).with_context(|| word.clone())?;
        let mut names = name.unwrap_or_default().split(',').filter(|name| !name.is_empty()).map(String::from);
        let new = Named {
            given_name: names.next(),
            other_names: names.collect(),
            aliases: Vec::new(),
            adapters: Vec::new(),
            own_name: model.name.clone(),
            path,
        };
        if args.out.is_some() && new.path.exists() && model.weights.total_bytes() == 0 {
            status_line(format_args!(
                "{} has no weights; add them, or edit its `model` in the layout",
                new.path.display()
            ));
        }
        ensure!(
            named.iter().all(|it| it.name() != new.name()),
            "two models are called {}; give each a NAME=",
            new.name()
        );
        named.push(new);
        files.push(model);
    }
    add_names(args, &mut named)?;
    let mut measured = Vec::from_iter(named.iter().map(|_| None));
    for value in &args.measured {
        let (index, file) = of_model(&named, "--measured", value)?;
        measured[index] = Some(Measured::read(file.as_ref()).with_context(|| format!("--measured {value}"))?);
    }
    let read_loads = |source: &loads::LoadArgs| {
        let (loads, span) = source.read(&named)?;
        let load = |((named, files), mut jobs): ((&Named, &ModelFiles), Vec<_>)| {
            loads::fit(&mut jobs, named.name(), files.config.max_positions).map(|()| Load::new(jobs, span))
        };
        named.iter().zip(&files).zip(loads).map(load).collect::<anyhow::Result<Vec<_>>>()
    };
    let loads = read_loads(&args.load)?;
    let other_trace = args.compare.clone().flatten();
    let unseen = other_trace.map(|trace| read_loads(&args.load.with_trace(trace)).context("--compare")).transpose()?;
    let mut models = Vec::new();
    for (((named, files), load), measured) in named.iter().zip(&files).zip(loads).zip(measured) {
        let host_gpus = usize::from(args.gpus_per_host);
        let derivation = Derivation { model: files, gpu: args.gpu, all_reduce_ns: None, measured };
        let (variants, overheads) =
            derivation.variants(host_gpus, load.longest as usize).with_context(|| named.name().to_owned())?;
        models.push(ModelProfile { variants, overheads, load });
    }
    Ok(Inputs { named, models, unseen })
}

fn run_trials(trials: &[Trial<'_>]) -> Result<Vec<Option<f64>>, Violation> {
    trials.par_iter().map(Trial::run).collect()
}

fn progress(template: &str, steps: usize) -> ProgressBar {
    let bar = ProgressBar::new(steps as u64).with_style(progress_style(template));
    bar.enable_steady_tick(Duration::from_secs(1));
    bar
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let Inputs { named, models, unseen } = read(args)?;
    let [ttft, inter_token] = [args.limit_ttft_ms, args.limit_tpot_ms].map(|ms| Duration::from_millis(ms.into()));
    let mut planner = Planner::new(&models, Objectives { ttft, inter_token, ttft_p99: Duration::MAX });
    let broken = |violation: Violation| anyhow!("invariant violated in the simulator: {}", violation.broken);
    let bar = progress("planning {bar:30} {elapsed}", ROUNDS + 1);
    let layouts =
        planner.best(args.gpus.into(), |trials| run_trials(trials).inspect(|_| bar.inc(1))).map_err(broken)?;
    bar.set_position(ROUNDS as u64);
    let fewest = planner.fewest_gpus(args.gpus.into());
    bar.finish_and_clear();
    match (layouts.is_empty(), fewest) {
        (true, Some(gpus)) => bail!(
            "--gpus {}: no layout holds all models and meets the objectives; this load needs {gpus} GPUs",
            args.gpus
        ),
        (true, None) => bail!("no number of these GPUs meets the objectives; raise --limit-tpot-ms or --limit-ttft-ms"),
        (false, _) => {}
    }
    let mut report = report::Report::new((&named, &models), &mut planner, &layouts, fewest);
    report.write(args, &named)?;
    if args.compare.is_some() {
        let bar = progress("comparing {bar:30} {elapsed}", comparison::ASSIGNMENTS);
        let own = || models.iter().map(|model| &model.load).collect();
        let loads = unseen.as_ref().map_or_else(own, Vec::from_iter);
        let compared = comparison::compare((&planner, &layouts[0]), args.gpus.into(), (&loads, unseen.is_some()), &bar);
        bar.finish_and_clear();
        report.add_comparison((&named, &models), &mut planner, compared.map_err(broken)?);
    }
    report.emit(args);
    Ok(())
}
