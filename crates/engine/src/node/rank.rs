//! Reads a process's rank from the environment variables of job launchers.

/// What is wrong with a launcher's variables.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RankError {
    #[error("{name}={text} is not a number")]
    NotANumber { name: String, text: String },
    #[error("{}={} is not below {}={}", rank.0, rank.1, size.0, size.1)]
    OutOfRange { rank: (&'static str, u32), size: (&'static str, u32) },
}

/// A process's position in a launched job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rank {
    /// Rank among all processes of the job, in `0..size`.
    pub rank: u32,
    /// Total number of processes.
    pub size: u32,
    /// Rank among the processes on this host.
    pub local_rank: u32,
    /// Number of processes on this host.
    pub local_size: u32,
    /// Host of rank 0, if the launcher provides it.
    pub master: Option<String>,
    /// Job name, if the launcher provides one: shared by all ranks and unique among running jobs.
    pub job: Option<String>,
}

impl Rank {
    /// Whether all processes of the job are on this host.
    pub fn is_single_host(&self) -> bool {
        self.local_size == self.size
    }
}

/// The environment variables of one launcher. In each list the first variable that is set wins, except for `job`, where
/// all that are set are joined.
struct LauncherVars {
    rank: &'static str,
    size: &'static [&'static str],
    local_rank: &'static [&'static str],
    local_size: &'static [&'static str],
    job: &'static [&'static str],
}

/// The first launcher whose variables are set wins. Order matters, because launchers start one another.
const LAUNCHERS: [LauncherVars; 7] = [
    LauncherVars {
        rank: "DISTKV_RANK",
        size: &["DISTKV_SIZE"],
        local_rank: &["DISTKV_LOCAL_RANK"],
        local_size: &["DISTKV_LOCAL_SIZE"],
        job: &["DISTKV_JOB"],
    },
    // torchrun.
    LauncherVars {
        rank: "RANK",
        size: &["WORLD_SIZE"],
        local_rank: &["LOCAL_RANK"],
        local_size: &["LOCAL_WORLD_SIZE"],
        job: &["TORCHELASTIC_RUN_ID", "MASTER_PORT"],
    },
    // OpenMPI.
    LauncherVars {
        rank: "OMPI_COMM_WORLD_RANK",
        size: &["OMPI_COMM_WORLD_SIZE"],
        local_rank: &["OMPI_COMM_WORLD_LOCAL_RANK"],
        local_size: &["OMPI_COMM_WORLD_LOCAL_SIZE"],
        job: &["PMIX_NAMESPACE", "LSB_JOBID"],
    },
    // LSF's jsrun.
    LauncherVars {
        rank: "JSM_NAMESPACE_RANK",
        size: &["JSM_NAMESPACE_SIZE"],
        local_rank: &["JSM_NAMESPACE_LOCAL_RANK"],
        local_size: &["JSM_NAMESPACE_LOCAL_SIZE"],
        job: &["LSB_JOBID", "PMIX_NAMESPACE"],
    },
    LauncherVars {
        rank: "FLUX_TASK_RANK",
        size: &["FLUX_JOB_SIZE"],
        local_rank: &["FLUX_TASK_LOCAL_ID"],
        local_size: &[],
        job: &["FLUX_JOB_ID"],
    },
    SLURM,
    // MPICH's Hydra, Intel MPI, PALS.
    LauncherVars {
        rank: "PMI_RANK",
        size: &["PMI_SIZE"],
        local_rank: &["MPI_LOCALRANKID", "PMI_LOCAL_RANK", "PALS_LOCAL_RANKID"],
        local_size: &["MPI_LOCALNRANKS", "PMI_LOCAL_SIZE"],
        job: &["PALS_APID", "PBS_JOBID", "SLURM_JOB_ID", "LSB_JOBID"],
    },
];

const SLURM: LauncherVars = LauncherVars {
    rank: "SLURM_PROCID",
    size: &["SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"],
    local_rank: &["SLURM_LOCALID"],
    local_size: &[],
    job: &["SLURM_JOB_ID", "SLURM_STEP_ID"],
};

/// Slurm step IDs from this value up denote the batch script or an interactive shell, not an `srun`.
const SLURM_OWN_STEPS: u32 = 0xffff_fff0;

/// Returns the rank if a launcher started this process, or an error if its variables are invalid.
pub fn discover(env: impl Fn(&str) -> Option<String>) -> Result<Option<Rank>, RankError> {
    let number = |name: &str| -> Result<Option<u32>, RankError> {
        let Some(text) = env(name) else { return Ok(None) };
        text.trim().parse().map(Some).map_err(|_| RankError::NotANumber { name: name.into(), text })
    };
    // `srun --mpi=pmi2` sets both Slurm and PMI variables. If the sizes differ, srun only started Hydra's proxies.
    let step = number("SLURM_STEP_ID").ok().flatten().is_some_and(|step| step < SLURM_OWN_STEPS);
    let srun = step && env("PMI_SIZE").is_none_or(|size| SLURM.size.iter().find_map(|name| env(name)) == Some(size));
    let is_set = |d: &&LauncherVars| {
        env(d.rank).is_some() && d.size.iter().any(|name| env(name).is_some()) && (d.rank != SLURM.rank || srun)
    };
    let Some(vars) = LAUNCHERS.iter().find(is_set) else { return Ok(None) };

    let first = |names: &[&'static str]| -> Result<Option<(&'static str, u32)>, RankError> {
        let Some(name) = names.iter().find(|name| env(name).is_some()) else { return Ok(None) };
        Ok(number(name)?.map(|number| (*name, number)))
    };
    let rank = number(vars.rank)?.unwrap_or(0);
    let (size_name, size) = first(vars.size)?.unwrap_or((vars.rank, 1));
    if rank >= size {
        return Err(RankError::OutOfRange { rank: (vars.rank, rank), size: (size_name, size) });
    }
    let local_size = match vars.rank {
        "SLURM_PROCID" => {
            let tasks = env("SLURM_STEP_TASKS_PER_NODE").or_else(|| env("SLURM_TASKS_PER_NODE"));
            tasks.and_then(|tasks| nth_of(&tasks, number("SLURM_NODEID").ok()??))
        }
        "FLUX_TASK_RANK" => number("FLUX_JOB_NNODES")?.map(|hosts| size.div_ceil(hosts.max(1))),
        // `RANK` was set by hand, not by torchrun: assume one rank per host if `MASTER_ADDR` is not local.
        "RANK" if env("LOCAL_WORLD_SIZE").is_none() => {
            let here = |master: String| master == "localhost" || master.starts_with("127.") || master == "::1";
            env("MASTER_ADDR").is_some_and(|master| !here(master)).then_some(1)
        }
        _ => first(vars.local_size)?.map(|(_, number)| number),
    };
    let master = match vars.rank {
        "RANK" => env("MASTER_ADDR"),
        "SLURM_PROCID" => {
            env("SLURM_STEP_NODELIST").or_else(|| env("SLURM_JOB_NODELIST")).map(|hosts| first_host(&hosts))
        }
        _ => None,
    };
    let job: Vec<String> = vars.job.iter().filter_map(|name| env(name)).collect();
    Ok(Some(Rank {
        rank,
        size,
        local_rank: first(vars.local_rank)?.map_or(rank % local_size.unwrap_or(size).max(1), |(_, number)| number),
        local_size: local_size.unwrap_or(size),
        master,
        job: (!job.is_empty()).then(|| job.join(".")),
    }))
}

/// Returns the value for host index `at` from a Slurm list such as `2(x3),1`.
fn nth_of(list: &str, at: u32) -> Option<u32> {
    let mut before = 0;
    for part in list.split(',') {
        let (value, times) = part.split_once("(x").unwrap_or((part, "1"));
        before += times.trim_end_matches(')').parse::<u32>().ok()?;
        if at < before {
            return value.parse().ok();
        }
    }
    None
}

/// Returns the first host of a Slurm node list: `rack[2-3]n[01-16,20],login` gives `rack2n01`.
fn first_host(list: &str) -> String {
    let mut host = String::new();
    let mut rest = list;
    while let Some(at) = rest.find(['[', ',']) {
        host.push_str(&rest[..at]);
        let Some((range, after)) = rest[at..].strip_prefix('[').and_then(|rest| rest.split_once(']')) else {
            return host;
        };
        host.push_str(range.split([',', '-']).next().unwrap_or_default());
        rest = after;
    }
    host + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(pairs: &[(&str, &str)]) -> Result<Option<Rank>, RankError> {
        discover(|name| pairs.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_string()))
    }

    fn rank(pairs: &[(&str, &str)]) -> Rank {
        from(pairs).unwrap().expect("a rank")
    }

    /// Rank 2 of three on three hosts.
    fn third(master: Option<&str>, job: Option<&str>) -> Rank {
        let text = |text: Option<&str>| text.map(str::to_string);
        Rank { rank: 2, size: 3, local_rank: 0, local_size: 1, master: text(master), job: text(job) }
    }

    const SRUN: [(&str, &str); 9] = [
        ("SLURM_JOB_ID", "7"),
        ("SLURM_STEP_ID", "0"),
        ("SLURM_PROCID", "2"),
        ("SLURM_NTASKS", "3"),
        ("SLURM_STEP_NUM_TASKS", "3"),
        ("SLURM_LOCALID", "0"),
        ("SLURM_NODEID", "2"),
        ("SLURM_STEP_TASKS_PER_NODE", "1(x3)"),
        ("SLURM_STEP_NODELIST", "n[07-08],m1"),
    ];

    #[test]
    fn every_launcher_is_understood() {
        assert_eq!(from(&[]), Ok(None));
        let ompi = [
            ("OMPI_COMM_WORLD_RANK", "2"),
            ("OMPI_COMM_WORLD_SIZE", "3"),
            ("OMPI_COMM_WORLD_LOCAL_RANK", "0"),
            ("OMPI_COMM_WORLD_LOCAL_SIZE", "1"),
            ("PMIX_NAMESPACE", "185"),
        ];
        assert_eq!(rank(&ompi), third(None, Some("185")));
        let torchrun = [
            ("RANK", "2"),
            ("WORLD_SIZE", "3"),
            ("LOCAL_RANK", "0"),
            ("LOCAL_WORLD_SIZE", "1"),
            ("MASTER_ADDR", "h"),
            ("MASTER_PORT", "29500"),
        ];
        assert_eq!(rank(&torchrun), third(Some("h"), Some("29500")));
        let by_hand = [("RANK", "2"), ("WORLD_SIZE", "3"), ("MASTER_ADDR", "h")];
        assert_eq!(rank(&by_hand), third(Some("h"), None));
        assert_eq!(rank(&[by_hand[0], by_hand[1], ("MASTER_ADDR", "127.0.0.1")]).local_size, 3);
        let jsrun = [
            ("JSM_NAMESPACE_RANK", "2"),
            ("JSM_NAMESPACE_SIZE", "3"),
            ("JSM_NAMESPACE_LOCAL_RANK", "0"),
            ("JSM_NAMESPACE_LOCAL_SIZE", "1"),
            ("LSB_JOBID", "9"),
        ];
        assert_eq!(rank(&jsrun), third(None, Some("9")));
        let flux = [
            ("FLUX_TASK_RANK", "2"),
            ("FLUX_JOB_SIZE", "3"),
            ("FLUX_TASK_LOCAL_ID", "0"),
            ("FLUX_JOB_NNODES", "3"),
            ("PMI_RANK", "2"),
            ("PMI_SIZE", "3"),
        ];
        assert_eq!(rank(&flux), third(None, None));
        let hydra = [("PMI_RANK", "2"), ("PMI_SIZE", "3"), ("MPI_LOCALRANKID", "0"), ("MPI_LOCALNRANKS", "1")];
        assert_eq!(rank(&hydra), third(None, None));
        let pals = [("PMI_RANK", "2"), ("PMI_SIZE", "3"), ("PMI_LOCAL_RANK", "0"), ("PMI_LOCAL_SIZE", "1")];
        assert_eq!(rank(&pals), third(None, None));
        assert_eq!(rank(&SRUN), third(Some("n07"), Some("7.0")));
    }

    #[test]
    fn a_slurm_batch_script_has_no_rank() {
        let script = [
            ("SLURM_JOB_ID", "7"),
            ("SLURM_PROCID", "0"),
            ("SLURM_LOCALID", "0"),
            ("SLURM_NTASKS", "8"),
            ("SLURM_TASKS_PER_NODE", "4(x2)"),
            ("SLURM_JOB_NODELIST", "n[1-2]"),
        ];
        assert_eq!(from(&script), Ok(None));
        // The job step that Slurm creates for the batch script or a shell has no rank either.
        assert_eq!(from(&[&script[..], &[("SLURM_STEP_ID", "4294967291")]].concat()), Ok(None));
    }

    #[test]
    fn nested_launchers_use_the_one_that_started_the_ranks() {
        let pmi2 = [("PMI_RANK", "2"), ("PMI_SIZE", "3")];
        assert_eq!(rank(&[&SRUN[..], &pmi2].concat()), third(Some("n07"), Some("7.0")));
        // srun started one Hydra proxy per host, and each proxy started two ranks.
        let hydra = [("PMI_RANK", "5"), ("PMI_SIZE", "6"), ("MPI_LOCALRANKID", "1"), ("MPI_LOCALNRANKS", "2")];
        let found = rank(&[&SRUN[..], &hydra].concat());
        assert_eq!((found.rank, found.size, found.local_rank, found.local_size), (5, 6, 1, 2));
    }

    #[test]
    fn slurm_lists_parse() {
        assert_eq!([0, 2, 3, 4].map(|at| nth_of("2(x3),1", at)), [Some(2), Some(2), Some(1), None]);
        let hosts = ["n1", "n[1-3]", "n[007,9]-ib,m", "rack[2-3]n[01-16,20],x", "10.0.0.1,10.0.0.2"];
        assert_eq!(hosts.map(first_host), ["n1", "n1", "n007-ib", "rack2n01", "10.0.0.1"]);
    }

    #[test]
    fn invalid_values_name_the_variable() {
        assert!(from(&[("RANK", "x"), ("WORLD_SIZE", "3")]).is_err_and(|e| e.to_string().contains("RANK=x")));
        assert!(from(&[("RANK", "3"), ("WORLD_SIZE", "3")]).is_err_and(|e| e.to_string().contains("WORLD_SIZE=3")));
    }
}
