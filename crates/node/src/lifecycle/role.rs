//! What a process is in its job: a node of the cluster, or a follower in a node's instance.

use std::process::ExitCode;
use std::sync::Arc;

use distkv_command::serve::ServeOptions;
use distkv_engine::node::rank::Rank;
use distkv_engine::parallel::Ending;

use super::follower;
use super::formation::{self, Children, Formation};
use crate::setup::{self};

/// Must outlive the node, because the ranks that this process has started end with it.
pub struct ProcessRole {
    pub rank: Option<Rank>,
    /// The number of nodes in the job.
    pub nodes: usize,
    /// Set if the instance has several ranks, until the node starts.
    pub(crate) formation: Option<Formation>,
    /// Set for an instance of one rank in a layout, which has met the job's other ranks.
    pub(crate) bootstrap: Option<distkv_command::join::Bootstrap>,
    is_follower: bool,
    /// Set in a rank that its leader has started.
    listening: Option<follower::Listening>,
    _children: Children,
}

impl ProcessRole {
    /// With tensor or pipeline parallelism, returns when the instance has formed.
    pub fn form(options: &ServeOptions) -> anyhow::Result<Self> {
        let (rank, options) = (distkv_command::rank()?, options);
        setup::check(options)?;
        let nodes = rank.as_ref().map_or(1, |rank| rank.size as usize);
        if nodes > 1 || !options.join.join.is_empty() || options.min_members.is_some_and(|count| count > 0) {
            options.fabric.key()?.shared()?;
        }
        let alone = Self {
            rank,
            nodes,
            formation: None,
            bootstrap: None,
            is_follower: false,
            listening: None,
            _children: Children::default(),
        };
        if options.parallel.layout().ranks() == 1 {
            let Some((place, rank)) = options.source.place.zip(alone.rank.as_ref().filter(|_| nodes > 1)) else {
                return Ok(alone);
            };
            let bootstrap = Some(formation::meet_layout(options, rank, place.instance)?);
            return Ok(Self { nodes: place.instances as usize, bootstrap, ..alone });
        }
        // Its death would look like a fault to the other ranks, and its leader is there to take the signal.
        let listening = formation::coordinator().map(|_| follower::Listening::start()).transpose()?;
        let (formation, _children) = match Formation::form(options, alone.rank.clone()) {
            // The leader prints the reason.
            Err(error) if error.is::<Ending>() && formation::coordinator().is_some() => {
                return Ok(Self { is_follower: true, ..alone });
            }
            formed => formed?,
        };
        let (rank, nodes, is_follower) = (Some(formation.rank.clone()), formation.count, !formation.group.is_leader());
        Ok(Self { rank, nodes, formation: Some(formation), bootstrap: None, is_follower, listening, _children })
    }

    pub fn is_follower(&self) -> bool {
        self.is_follower
    }

    /// Runs a follower until its instance has ended.
    pub fn follow(self, models: Arc<[ServeOptions]>) -> anyhow::Result<ExitCode> {
        self.formation.map_or(Ok(ExitCode::FAILURE), |formation| follower::run(models, formation, self.listening))
    }
}
