//! `distkv launch`: starts ranks on several hosts, for clusters without mpirun or srun.
//!
//! One *agent* per host (ssh or a substitute) runs `distkv launch-host` ([`host`]), which starts that host's ranks.
//! The agent's stdin carries the ranks' command and variables, which may be secret, and then the forwarded signals. EOF
//! there stops the ranks, however this process died. Output lines come back prefixed with their rank.

mod host;
mod hostfile;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write, stderr, stdout};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use distkv_support::log::status_line;
use distkv_support::terminal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use host::Task;
use hostfile::Host;

pub use host::{HostArgs, run as run_host};

/// Arguments of `distkv launch`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  distkv launch -n 4 --hostfile hosts -- serve DIR
  distkv launch -n 2 -- serve --no-model            # both on this host

The hostfile has one line per host: `node1 slots=2` or `node1:2`. The program must be at the same path on
all hosts.")]
pub struct Args {
    /// Number of ranks to start [default: one per slot in the hostfile].
    #[arg(short = 'n', long = "np")]
    ranks: Option<u32>,
    /// File listing the hosts and their slots. Without it, all ranks start on this host.
    #[arg(long)]
    hostfile: Option<PathBuf>,
    /// Remote shell command; it is called with a host name and a shell command line.
    #[arg(long, default_value = "ssh")]
    agent: String,
    /// Export an environment variable to the ranks, with the given value or its current one.
    ///
    /// Variables that begin with `DISTKV_` or `VLLM_` need no -x. The value travels over the agent's standard input, where other accounts cannot see it.
    #[arg(short = 'x', value_name = "VAR[=VALUE]")]
    export: Vec<String>,
    /// Directory for one output file per rank; an earlier `rank.0` is kept as `rank.0.~1~`. By default all output is
    /// printed, prefixed with the rank.
    #[arg(long)]
    output: Option<PathBuf>,
    /// The distkv subcommand and arguments that each rank runs.
    #[arg(last = true, required = true)]
    command: Vec<String>,
    #[arg(skip)]
    part: Option<PartOfJob>,
}

/// The ranks of a job that one host runs.
#[derive(Clone)]
pub(super) struct PartOfJob {
    pub first: u32,
    pub count: u32,
    /// Of the whole job.
    pub size: u32,
    pub job: String,
    /// Where rank 0 is, if there are several hosts.
    pub master: Option<String>,
}

impl Args {
    /// A job of `ranks` ranks on this host.
    pub(super) fn local(ranks: u32, export: Vec<String>, command: Vec<String>) -> Self {
        Self { ranks: Some(ranks), hostfile: None, agent: String::new(), export, output: None, command, part: None }
    }

    /// This host's `part` of a job whose other ranks are started elsewhere.
    pub(super) fn part_of_job(part: PartOfJob, export: Vec<String>, command: Vec<String>) -> Self {
        Self { part: Some(part.clone()), ..Self::local(part.count, export, command) }
    }
}

/// True for a variable that sets an option of the ranks. A remote shell would drop it, and a rank without its API key
/// trusts its own account. The launcher arranges the rendezvous itself.
fn sets_option(name: &str) -> bool {
    (name.starts_with("DISTKV_") || name.starts_with("VLLM_")) && name != "DISTKV_RENDEZVOUS"
}

/// Time that ranks get to exit after a termination signal before they are killed.
const GRACE: Duration = Duration::from_secs(30);

/// An event from a host's agent (the ssh process that runs the host's ranks).
enum Event {
    /// An output line; the flag is true for stderr.
    Line(bool, Vec<u8>),
    /// The agent with this index exited with this code.
    Exited(usize, u8),
}

struct Agent {
    host: String,
    child_stdin: Option<ChildStdin>,
    pid: rustix::process::Pid,
    ended: bool,
}

/// Runs the job. The exit code is that of the first rank that fails.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let hosts = match &args.hostfile {
        Some(path) => {
            let text =
                distkv_support::text_file::read(path).with_context(|| format!("--hostfile {}", path.display()))?;
            hostfile::read(&text).with_context(|| format!("--hostfile {}", path.display()))?
        }
        None => vec![Host { name: String::new(), slots: args.ranks.unwrap_or(1) }],
    };
    let hosts = hostfile::fill(hosts, args.ranks)?;
    if let Some(folder) = &args.output {
        std::fs::create_dir_all(folder).with_context(|| format!("--output {}", folder.display()))?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(supervise(args, &hosts))
}

async fn supervise(args: &Args, hosts: &[Host]) -> anyhow::Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut user1 = signal(SignalKind::user_defined1())?;
    let mut user2 = signal(SignalKind::user_defined2())?;
    let (sender, mut events) = unbounded_channel();
    let mut agents = start(args, hosts, &sender)?;
    drop(sender);
    let mut output = Output { folder: args.output.clone(), files: BTreeMap::new() };
    let mut failed = None;
    let mut stop_signals = 0;
    let mut kill_at = None;
    while agents.iter().any(|agent| !agent.ended) {
        let grace_expired = async {
            match kill_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let signal = tokio::select! {
            event = events.recv() => {
                match event {
                    Some(Event::Line(error, line)) => output.line(error, &line)?,
                    Some(Event::Exited(at, code)) => {
                        agents[at].ended = true;
                        if code != 0 && failed.is_none() {
                            failed = Some(code);
                            status_line(format_args!("a rank on {} exited with {code}; stopping the rest", agents[at].host));
                            forward_signal(&mut agents, SignalKind::terminate());
                            kill_at = Some(tokio::time::Instant::now() + GRACE);
                        }
                    }
                    None => break,
                }
                continue;
            }
            () = grace_expired => {
                kill(&mut agents);
                kill_at = None;
                continue;
            }
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hangup.recv() => SignalKind::hangup(),
            _ = user1.recv() => SignalKind::user_defined1(),
            _ = user2.recv() => SignalKind::user_defined2(),
        };
        forward_signal(&mut agents, signal);
        // SIGHUP makes nodes read their lists of models and certificates again.
        if [SignalKind::interrupt(), SignalKind::terminate()].contains(&signal) {
            stop_signals += 1;
            kill_at.get_or_insert_with(|| tokio::time::Instant::now() + GRACE);
        }
        if stop_signals > 2 {
            kill(&mut agents);
        }
    }
    while let Ok(Event::Line(error, line)) = events.try_recv() {
        output.line(error, &line)?;
    }
    Ok(ExitCode::from(failed.unwrap_or(0)))
}

fn start(args: &Args, hosts: &[Host], events: &UnboundedSender<Event>) -> anyhow::Result<Vec<Agent>> {
    let program = std::env::current_exe().context("cannot locate the distkv executable")?;
    let program = program.to_str().context("the executable's path is not UTF-8")?.to_string();
    let folder = std::env::current_dir().context("cannot determine the working directory")?;
    let size: u32 = hosts.iter().map(|host| host.slots).sum();
    let job: u64 = rand::random();
    let export = |given: &str| match given.split_once('=') {
        Some((name, value)) => anyhow::Ok((name.to_owned(), value.to_owned())),
        None => {
            let value = std::env::var(given).with_context(|| format!("cannot export {given}"))?;
            Ok((given.to_owned(), value))
        }
    };
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let options = names.filter(|name| args.hostfile.is_some() && sets_option(name));
    let exports = options.chain(args.export.iter().cloned()).map(|it| export(&it)).collect::<Result<_, _>>()?;
    let task = serde_json::to_string(&Task { command: args.command.clone(), exports })?;
    let mut agents = Vec::new();
    let mut first = 0;
    for (at, host) in hosts.iter().enumerate() {
        let mut words = vec![program.clone(), "launch-host".into()];
        let master = (hosts.len() > 1).then(|| hosts[0].name.clone());
        let part =
            args.part.clone().unwrap_or(PartOfJob { first, count: host.slots, size, job: format!("{job:x}"), master });
        for (name, value) in [("--first", part.first), ("--count", part.count), ("--size", part.size)] {
            words.extend([name.to_string(), value.to_string()]);
        }
        words.extend(["--job".into(), part.job]);
        words.extend(part.master.into_iter().flat_map(|master| ["--master".into(), master]));
        first += host.slots;
        let mut command = if host.name.is_empty() {
            let mut command = Command::new(&program);
            command.args(&words[1..]);
            command
        } else {
            let line: Vec<String> = words.iter().map(|word| quoted(word)).collect();
            let folder = quoted(&folder.to_string_lossy());
            let mut agent = args.agent.split_whitespace();
            let mut command = Command::new(agent.next().unwrap_or("ssh"));
            command.args(agent).arg(&host.name).arg(format!("cd {folder} && exec {}", line.join(" ")));
            command
        };
        // Use a separate process group so that Ctrl-C reaches only this process, which forwards it.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let name = if host.name.is_empty() { "this host" } else { &host.name };
        let mut child =
            command.spawn().with_context(|| format!("cannot start the agent for {name}: {}", args.agent))?;
        let pid = rustix::process::Pid::from_child(&child);
        agents.push(Agent { host: name.to_string(), child_stdin: child.stdin.take(), pid, ended: false });
        let events = events.clone();
        std::thread::Builder::new().name(format!("agent-{at}")).spawn(move || {
            let code = watch(child, |error, line| drop(events.send(Event::Line(error, line))));
            // The channel's receiver is gone if the launcher is exiting.
            let _ = events.send(Event::Exited(at, code));
        })?;
    }
    for mut stdin in agents.iter().filter_map(|agent| agent.child_stdin.as_ref()) {
        // A failed write means that the agent has exited, which its thread reports.
        let _ = writeln!(stdin, "{task}");
    }
    Ok(agents)
}

/// Calls `take` with each output line of `child`, and with true for stderr. Returns the exit code.
fn watch(mut child: Child, take: impl Fn(bool, Vec<u8>) + Sync) -> u8 {
    let out = child.stdout.take();
    let err = child.stderr.take();
    std::thread::scope(|scope| {
        scope.spawn(|| lines(out, |line| take(false, line)));
        lines(err, |line| take(true, line));
    });
    child.wait().map_or(1, code)
}

/// Calls `take` with each line of `from`, including the newline. Lines need not be UTF-8.
fn lines(from: Option<impl Read>, mut take: impl FnMut(Vec<u8>)) {
    let Some(from) = from else { return };
    for mut line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
        line.push(b'\n');
        take(line);
    }
}

/// Writes to stderr or stdout. Ignores errors: a closed pipe must not stop the job.
fn print(error: bool, line: &[u8]) {
    let _ = if error { terminal::write(&mut stderr(), line) } else { terminal::write(&mut stdout(), line) };
}

/// Converts an exit status to a shell exit code (128 + N for signal N).
fn code(status: ExitStatus) -> u8 {
    let signal = status.signal().map(|signal| 128 + signal);
    status.code().or(signal).and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

fn forward_signal(agents: &mut [Agent], signal: SignalKind) {
    for agent in agents.iter_mut().filter(|agent| !agent.ended) {
        // A failed write means that the host's agent (ssh or a substitute) has exited.
        let written = agent.child_stdin.as_mut().map(|stdin| writeln!(stdin, "{}", signal.as_raw_value()));
        if matches!(written, Some(Err(_))) {
            agent.child_stdin = None;
        }
    }
}

/// Kills each host's agent (ssh or a substitute); the ranks stop on the resulting EOF on stdin.
fn kill(agents: &mut [Agent]) {
    for agent in agents.iter_mut().filter(|agent| !agent.ended) {
        agent.child_stdin = None;
        let _ = rustix::process::kill_process_group(agent.pid, rustix::process::Signal::KILL);
    }
}

/// Quotes a word for a POSIX shell.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Keeps an existing file as a numbered backup, like `cp --backup=numbered`: any text could be a rank's output, so the
/// file cannot be recognized as the launcher's own.
fn create_log(path: &Path) -> std::io::Result<File> {
    if path.is_file() {
        let mut backups = (1..).map(|number| PathBuf::from(format!("{}.~{number}~", path.display())));
        std::fs::rename(path, backups.find(|backup| !backup.exists()).expect("the numbers do not end"))?;
    }
    File::create(path)
}

/// Destination of the ranks' output.
struct Output {
    folder: Option<PathBuf>,
    files: BTreeMap<String, File>,
}

impl Output {
    /// Writes an output line from [`host`], such as `[3] text` for rank 3. Lines from ssh itself have no rank prefix.
    fn line(&mut self, error: bool, line: &[u8]) -> anyhow::Result<()> {
        let rank = line.strip_prefix(b"[").and_then(|rest| {
            let end = rest.iter().position(|byte| *byte == b']')?;
            let rank = std::str::from_utf8(&rest[..end]).ok().filter(|rank| rank.parse::<u32>().is_ok())?;
            Some((rank, rest.get(end + 2..)?))
        });
        if let (Some(folder), Some((rank, text))) = (&self.folder, rank) {
            if !self.files.contains_key(rank) {
                let path = folder.join(format!("rank.{rank}"));
                let file = create_log(&path).with_context(|| format!("--output: {}", path.display()))?;
                self.files.insert(rank.to_string(), file);
            }
            if let Some(file) = self.files.get_mut(rank) {
                // Ignore errors: a full disk must not stop the job.
                let _ = file.write_all(text);
            }
        } else {
            print(error, line);
        }
        Ok(())
    }
}
