//! The list `layout` of a `--config` file, which gives each process of a launched job its role.

use std::ffi::OsString;

use distkv_command::serve::LayoutPlace;
use distkv_engine::node::rank::Rank;
use serde_json::Value;

use super::config::{Options, Reader};
use super::models::{self, Entry};
use super::words::Given;
use super::yaml::YamlNode;

const SIZES: [&str; 2] = ["--tensor-parallel-size", "--pipeline-parallel-size"];
/// The other options that say which processes there are.
const PROCESS_OPTIONS: [&str; 2] = ["--data-parallel-size", "--nnodes"];
/// Far more than any job has. It keeps the sums from overflowing.
const MAX_COUNT: u64 = 1 << 12;

/// Instances that have the same options and models.
pub(super) struct Role {
    instances: u32,
    /// Of each instance.
    ranks: u32,
    pub options: Options,
    pub models: Vec<Entry>,
}

/// The entry that a process has got.
#[derive(Clone, Debug)]
pub(super) struct OwnEntry {
    pub place: LayoutPlace,
    pub file: OsString,
    /// The options that the entry sets itself.
    pub options: Vec<String>,
}

fn count(name: &str, text: &str) -> Result<u32, String> {
    let number = text.parse().ok().filter(|number| (1..=MAX_COUNT).contains(number));
    number.map(|number| number as u32).ok_or_else(|| format!("`{name}` must be a number from 1 to {MAX_COUNT}"))
}

fn role(item: YamlNode, reader: Reader<'_>) -> Result<Role, String> {
    let YamlNode::Map(mut entries) = item else { return Err("it must be a mapping with `model` or `models`".into()) };
    let mut take = |name: &str| entries.extract_if(.., |(key, _)| key == name).next().map(|(_, node)| node);
    let instances = take("instances").map_or(Value::from(1), YamlNode::into_json);
    let models = take("models").map(|list| models::entries(list, reader)).transpose()?.unwrap_or_default();
    let instances = count("instances", &instances.to_string())?;
    let options = reader.options(entries)?;
    let has = |name: &str| options.given.iter().any(|option| option.name == name);
    if usize::from(has("--model")) + usize::from(has("--no-model")) + usize::from(!models.is_empty()) != 1 {
        return Err("give one of `model`, `models` and `no-model`".into());
    }
    if let Some(name) = PROCESS_OPTIONS.into_iter().find(|name| has(name)) {
        return Err(format!("{name} has no place in a layout; give `instances` instead"));
    }
    let size = |name: &str| {
        let given = options.given.iter().rfind(|option| option.name == name);
        given.map_or(Ok(1), |option| count(&name[2..], option.text()?))
    };
    let ranks = size(SIZES[0])? * size(SIZES[1])?;
    count("the ranks of an entry", &(u64::from(ranks) * u64::from(instances)).to_string())?;
    Ok(Role { instances, ranks, options, models })
}

pub(super) fn roles(list: YamlNode, reader: Reader<'_>) -> Result<Vec<Role>, String> {
    let numbered = |(item, number)| role(item, reader).map_err(|error| format!("entry {number} of `layout`: {error}"));
    match list {
        YamlNode::List(items) if !items.is_empty() => items.into_iter().zip(1usize..).map(numbered).collect(),
        _ => Err("`layout` must be a list of at least one entry".into()),
    }
}

/// Refuses the options outside a layout that only its entries may have.
pub(super) fn check_shared<'a>(options: impl Iterator<Item = &'a Given>) -> Result<(), String> {
    let is_own =
        |name: &str| SIZES.iter().chain(&PROCESS_OPTIONS).chain(&["--model", "--no-model"]).any(|it| *it == name);
    match options.map(|option| option.name.as_str()).find(|name| is_own(name)) {
        Some(name) => Err(format!("{name} cannot be combined with a `layout`, whose entries decide that")),
        None => Ok(()),
    }
}

/// The index of the role of `rank`, and its place. The roles take consecutive ranks in their order.
pub(super) fn place(roles: &[Role], rank: Option<&Rank>, path: &str) -> Result<(usize, LayoutPlace), String> {
    let needed = roles.iter().map(|role| role.instances * role.ranks).sum::<u32>();
    let size = rank.map_or(1, |rank| rank.size);
    if size != needed {
        let serve = format!("serve --config {}", shlex::try_quote(path).unwrap_or(path.into()));
        return Err(format!(
            "the layout in {path} needs {needed} processes, but the job has {size}; start it with \
             `srun -n {needed} distkv {serve}`, `mpirun -np {needed} distkv {serve}` or `distkv launch -n {needed} -- {serve}`"
        ));
    }
    let instances = roles.iter().map(|role| role.instances).sum();
    let mut offset = rank.map_or(0, |rank| rank.rank);
    let mut earlier = 0;
    for (index, role) in roles.iter().enumerate() {
        let number = offset / role.ranks;
        if number < role.instances {
            return Ok((index, LayoutPlace { instance: earlier + number, instances, number, alike: role.instances }));
        }
        offset -= role.instances * role.ranks;
        earlier += role.instances;
    }
    unreachable!("a rank is below the size of its job")
}

/// The first rank of each role, as if a launcher had started it.
pub(super) fn first_ranks(roles: &[Role]) -> Vec<Rank> {
    let size = roles.iter().map(|role| role.instances * role.ranks).sum();
    let first = |next: &mut u32, role: &Role| {
        let rank = std::mem::replace(next, *next + role.instances * role.ranks);
        Some(Rank { rank, size, local_rank: rank, local_size: size, master: None, job: None })
    };
    roles.iter().scan(0, first).collect()
}
