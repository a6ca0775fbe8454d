//! Closed-loop users who replay recorded conversations of coding agents, in the format of
//! <https://github.com/callanjfox/kv-cache-tester>.
//!
//! A user sends a turn once the previous one has ended and the recorded pause has passed, and starts another conversation
//! when one is over. Sub-agents run side by side while their parent waits for them.

use std::ops::Range;
use std::time::Duration;

use distkv_error::Problem;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;

use crate::{Job, mix};

/// The tokens that one prefix id of a job stands for.
const SHARED_TOKENS: u32 = 512;
/// The ids of a recording are valid only within it, so all agents are taken to share a system prompt of this many.
const COMMON_IDS: usize = 12;
/// Longer pauses are cut to this, as the recordings' own tool does.
const MAX_PAUSE_S: f64 = 60.0;
/// A turn is taken to last at least this many seconds, which bounds the turns that a user can send.
const SHORTEST_TURN_S: f64 = 0.02;

#[derive(Deserialize)]
struct Recording {
    block_size: u32,
    requests: Vec<Entry>,
}

/// A request, or a sub-agent with its `requests`.
#[derive(Deserialize)]
struct Entry {
    /// Seconds since the start of the conversation.
    t: f64,
    #[serde(default, rename = "in")]
    prompt: u32,
    #[serde(default, rename = "out")]
    output: u32,
    #[serde(default)]
    hash_ids: Vec<u64>,
    /// Seconds since the end of the previous request.
    think_time: Option<f64>,
    duration_ms: Option<f64>,
    requests: Option<Vec<Entry>>,
}

#[derive(Clone, Debug)]
struct Turn {
    pause_s: f64,
    prompt: u32,
    output: u32,
    ids: Vec<u64>,
}

#[derive(Clone, Debug)]
enum Part {
    Turn(Turn),
    SubAgent(Vec<Turn>),
}

#[derive(Clone, Debug)]
pub struct RecordedConversation(Vec<Part>);

impl RecordedConversation {
    /// Reads one recording, up to its first turn with more than `max_tokens` tokens.
    pub fn parse(text: &str, max_tokens: u32) -> Result<Self, Problem> {
        let Recording { block_size, requests } = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if block_size == 0 || !SHARED_TOKENS.is_multiple_of(block_size) {
            return Err(Problem(format!("`block_size` must divide {SHARED_TOKENS}")));
        }
        Ok(Self(parts(&requests, (SHARED_TOKENS / block_size) as usize, max_tokens)))
    }
}

/// `step` recorded ids make one of a job.
fn parts(entries: &[Entry], step: usize, max_tokens: u32) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut previous_s = None;
    let mut delegated_s = 0f64;
    for entry in entries.iter().take_while(|entry| entry.prompt.saturating_add(entry.output) <= max_tokens) {
        if let Some(requests) = &entry.requests {
            delegated_s = delegated_s.max(entry.duration_ms.unwrap_or(0.0) / 1e3);
            // A sub-agent's own sub-agents become its turns.
            let turns = self::parts(requests, step, max_tokens).into_iter().flat_map(|part| match part {
                Part::Turn(turn) => vec![turn],
                Part::SubAgent(turns) => turns,
            });
            parts.push(Part::SubAgent(turns.collect()));
        } else if entry.prompt > 0 && entry.output > 0 {
            let since_s = previous_s.replace(entry.t).map_or(0.0, |previous| entry.t - previous);
            // The recorded pause includes the time of the sub-agents, which the replay takes anyway.
            let pause_s = entry.think_time.unwrap_or(since_s) - std::mem::take(&mut delegated_s);
            // An id stands for the whole prefix that it ends.
            let ids = entry.hash_ids.iter().skip(step - 1).step_by(step).copied().collect();
            let Entry { prompt, output, .. } = *entry;
            parts.push(Part::Turn(Turn { pause_s: pause_s.clamp(0.0, MAX_PAUSE_S), prompt, output, ids }));
        }
    }
    parts
}

/// A measurement with a fixed number of users.
#[derive(Clone, Copy, Debug)]
pub struct ClosedLoop {
    pub users: usize,
    /// No request is sent later than this.
    pub time: Duration,
    pub seed: u64,
}

impl ClosedLoop {
    /// The time that counts. The users start one after another in the first half of what precedes it.
    pub fn window(&self) -> Range<Duration> {
        self.time / 5..self.time
    }

    /// All jobs that the users could send to an infinitely fast server. Each draws its own order of the `count`
    /// conversations, whatever the number of users.
    pub fn jobs<E: From<Problem>>(
        &self,
        count: usize,
        mut conversation: impl FnMut(usize) -> Result<RecordedConversation, E>,
    ) -> Result<Vec<Job>, E> {
        let mut jobs = Vec::new();
        for user in 0..self.users as u64 {
            let at = (self.window().start / 2).mul_f64(user as f64 / self.users as f64);
            let mut user =
                User { id: user << 32, at, jobs: Vec::new(), sessions: 0, awaited: Vec::new(), seconds: 0.0 };
            let mut order = Vec::from_iter(0..count);
            order.shuffle(&mut ChaCha8Rng::seed_from_u64(mix(self.seed, user.id)));
            for (number, &index) in order.iter().cycle().enumerate() {
                if user.seconds >= self.time.as_secs_f64() {
                    break;
                }
                if number == count && user.jobs.is_empty() {
                    let problem = "no file begins with a request that has `in` and `out`, and that fits the context";
                    return Err(Problem(problem.into()).into());
                }
                user.replay(conversation(index)?, mix(user.id, number as u64), self.time.as_secs_f64());
            }
            jobs.append(&mut user.jobs);
        }
        Ok(jobs)
    }
}

struct User {
    /// Its own session. Those of its sub-agents follow.
    id: u64,
    at: Duration,
    jobs: Vec<Job>,
    sessions: u64,
    /// The sub-agents since its last turn.
    awaited: Vec<u64>,
    /// The least time that its turns take.
    seconds: f64,
}

impl User {
    /// Adds the parts of `conversation` that can begin within `seconds`. `salt` sets this replay apart from others.
    fn replay(&mut self, RecordedConversation(parts): RecordedConversation, salt: u64, seconds: f64) {
        for part in parts {
            match part {
                _ if self.seconds >= seconds => return,
                Part::Turn(turn) => {
                    self.seconds += turn.pause_s + SHORTEST_TURN_S;
                    let awaits = std::mem::take(&mut self.awaited);
                    let is_first = self.jobs.is_empty();
                    let mut job = Job { awaits, ..self.job(turn, salt, self.id, is_first) };
                    job.shared.iter_mut().zip(0..COMMON_IDS as u64).for_each(|(id, common)| *id = common);
                    self.jobs.push(job);
                }
                // It would have no turn to follow.
                Part::SubAgent(_) if self.jobs.is_empty() => {}
                Part::SubAgent(turns) => {
                    self.sessions += 1;
                    let session = self.id + self.sessions;
                    let mut parent = Some(self.id);
                    self.awaited.push(session);
                    for turn in turns {
                        let job =
                            Job { awaits: parent.take().into_iter().collect(), ..self.job(turn, salt, session, false) };
                        self.jobs.push(job);
                    }
                }
            }
        }
    }

    fn job(&self, turn: Turn, salt: u64, session: u64, is_first: bool) -> Job {
        Job {
            at: self.at,
            prompt: turn.prompt,
            output: turn.output,
            shared: turn.ids.into_iter().map(|id| mix(salt, id)).collect(),
            shared_tokens: SHARED_TOKENS,
            session: Some(session),
            pause: (!is_first).then(|| Duration::from_secs_f64(turn.pause_s)),
            ..Job::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(t: f64, think_time: f64, first_id: u64, blocks: u64) -> Value {
        let ids = Vec::from_iter(first_id..first_id + blocks);
        json!({"t": t, "type": "n", "in": 256 * blocks + 7, "out": 9, "hash_ids": ids, "think_time": think_time})
    }

    fn conversation(max_tokens: u32) -> RecordedConversation {
        let agent = |first_id| {
            let requests = [request(0.0, 0.0, first_id, 4), request(5.0, 2.0, first_id, 6)];
            json!({"t": 3.0, "type": "subagent", "duration_ms": 20_000, "requests": requests})
        };
        let first = request(0.0, 0.0, 1, 30);
        let second = request(30.0, 25.0, 1, 32);
        let third = request(900.0, 800.0, 1, 40);
        let text = json!({"block_size": 256, "requests": [first, agent(100), agent(200), second, third]});
        RecordedConversation::parse(&text.to_string(), max_tokens).unwrap()
    }

    fn jobs(users: usize, seconds: u64, max_tokens: u32) -> Result<Vec<Job>, Problem> {
        ClosedLoop { users, time: Duration::from_secs(seconds), seed: 1 }.jobs(3, |_| Ok(conversation(max_tokens)))
    }

    #[test]
    fn a_parent_waits_for_its_sub_agents_and_then_for_the_rest_of_its_pause() {
        let jobs = jobs(1, 60, u32::MAX).unwrap();
        let found = jobs.iter().map(|job| (job.follows().collect(), job.pause.map(|pause| pause.as_secs())));
        let expected: [(Vec<u64>, _); 7] = [
            (vec![], None),
            (vec![1, 0], Some(0)),
            (vec![1], Some(2)),
            (vec![2, 0], Some(0)),
            (vec![2], Some(2)),
            (vec![0, 1, 2], Some(5)),
            (vec![0], Some(60)),
        ];
        assert_eq!(Vec::from_iter(found), expected);
        assert_eq!((jobs[5].prompt, jobs[5].shared.len(), &jobs[5].shared[..15]), (8199, 16, &jobs[0].shared[..]));
    }

    #[test]
    fn replays_of_one_conversation_share_only_the_system_prompt() {
        let jobs = jobs(2, 100, u32::MAX).unwrap();
        let firsts = Vec::from_iter(jobs.iter().filter(|job| job.shared.len() == 15));
        assert_eq!((firsts.len(), firsts[2].at), (4, Duration::from_secs(5)));
        for other in &firsts[1..] {
            assert_eq!(other.shared.iter().zip(&firsts[0].shared).filter(|(a, b)| a == b).count(), COMMON_IDS);
        }
    }

    #[test]
    fn a_conversation_ends_before_its_first_turn_that_does_not_fit() {
        assert!(jobs(1, 100, 9000).unwrap().iter().all(|job| job.prompt <= 8199));
        assert!(jobs(1, 100, 5000).unwrap_err().to_string().contains("fits the context"));
        assert!(RecordedConversation::parse(r#"{"block_size": 100, "requests": []}"#, 1).is_err());
    }
}
