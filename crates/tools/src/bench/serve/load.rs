//! Sends requests on schedule and collects their outcomes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use distkv_workload::Job;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::client::Client;
use super::metrics::{Outcome, ServerMetrics};
use super::prompts::PromptSource;
use super::template::RequestTemplate;

/// Arrival process of the requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: each of this many clients sends its next request when the last one finishes.
    Clients(usize),
    /// Open loop: each request is sent at its scheduled time.
    Timed,
}

/// Everything needed to build and send requests.
pub struct Requester {
    /// One for each server. They get the requests in turn.
    pub clients: Vec<Client>,
    pub template: RequestTemplate,
    pub source: PromptSource,
}

impl Requester {
    fn body(&self, job: &Job, number: u64) -> Bytes {
        self.template.body(self.source.input(job, number), job.output)
    }
}

/// A request that is ready to be sent.
struct DueRequest {
    number: u64,
    due: Option<Instant>,
    /// The later turns of all sessions would not fit into memory, so each is built when its pause begins.
    body: Option<Bytes>,
    job: Job,
}

/// Number of requests built ahead of sending.
const AHEAD: usize = 64;
/// Interval between samples of the event loop's lag.
const TICK: Duration = Duration::from_millis(10);

/// Sends `jobs`; clients and sessions start none after `begin + time`. Calls `watch` whenever the metrics change.
/// Returns true if `stop` resolved first.
pub async fn drive(
    requester: &Arc<Requester>,
    jobs: impl Iterator<Item = (u64, Job)> + Send + 'static,
    pace: Pace,
    time: Option<Duration>,
    metrics: &mut ServerMetrics,
    begin: Instant,
    stop: impl Future<Output = ()>,
    watch: impl Fn(&ServerMetrics),
) -> bool {
    let (requests, ready) = mpsc::channel(AHEAD);
    let builder = requester.clone();
    // Use a thread: long prompts are slow to build, and a thread's sleep is more precise than the event loop's timer.
    std::thread::spawn(move || build_requests(&builder, jobs, pace, begin, &requests));
    let end = time.map(|time| begin + time);
    let (outcomes, mut ended) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    match pace {
        Pace::Clients(clients) => {
            let ready = Arc::new(Mutex::new(ready));
            for _ in 0..clients {
                tasks.spawn(closed_loop(requester.clone(), ready.clone(), end, outcomes.clone()));
            }
        }
        Pace::Timed => drop(tasks.spawn(open_loop(requester.clone(), ready, end, outcomes.clone()))),
    }
    drop(outcomes);
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            outcome = ended.recv() => match outcome {
                Some(outcome) => metrics.add(outcome),
                None => return false,
            },
            due = ticks.tick() => metrics.record_lag(due.elapsed()),
            () = &mut stop => {
                while let Ok(outcome) = ended.try_recv() {
                    metrics.add(outcome);
                }
                return true;
            }
        }
        watch(metrics);
    }
}

/// Builds the requests and queues them; open-loop requests are queued at their scheduled time.
fn build_requests(
    requester: &Requester,
    jobs: impl Iterator<Item = (u64, Job)>,
    pace: Pace,
    begin: Instant,
    requests: &mpsc::Sender<DueRequest>,
) {
    for (number, job) in jobs {
        let body = (pace != Pace::Timed || job.pause.is_none()).then(|| requester.body(&job, number));
        let due = (pace == Pace::Timed).then(|| begin + job.at);
        if let Some(due) = due {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        // Sending fails once the measurement has ended.
        if requests.blocking_send(DueRequest { number, due, body, job }).is_err() {
            return;
        }
    }
}

type Outcomes = mpsc::UnboundedSender<Outcome>;

/// One closed-loop client.
async fn closed_loop(
    requester: Arc<Requester>,
    requests: Arc<Mutex<mpsc::Receiver<DueRequest>>>,
    end: Option<Instant>,
    outcomes: Outcomes,
) {
    loop {
        let request = requests.lock().await.recv().await;
        let Some(request) = request.filter(|_| end.is_none_or(|end| Instant::now() < end)) else { return };
        send(&requester, request, &outcomes).await;
    }
}

/// The open loop: sends each request concurrently as soon as it is queued, unless it waits for its session.
async fn open_loop(
    requester: Arc<Requester>,
    mut requests: mpsc::Receiver<DueRequest>,
    deadline: Option<Instant>,
    outcomes: Outcomes,
) {
    let mut in_flight = JoinSet::new();
    // For each session, the time at which its latest request ends.
    let mut ends = HashMap::new();
    while let Some(mut request) = requests.recv().await {
        let requester = requester.clone();
        let outcomes = outcomes.clone();
        let previous: Vec<watch::Receiver<Option<Instant>>> =
            request.job.follows().filter_map(|session| ends.get(&session).cloned()).collect();
        let (ended, end) = watch::channel(None);
        ends.extend(request.job.session.map(|session| (session, end)));
        in_flight.spawn(async move {
            let mut due = request.due.unwrap_or_else(Instant::now);
            for mut previous in previous {
                // The sender is dropped without a time only if the measurement has ended.
                let Ok(Some(end)) = previous.wait_for(Option::is_some).await.map(|end| *end) else { return };
                due = due.max(end + request.job.pause.unwrap_or_default());
            }
            if request.body.is_none() {
                if deadline.is_some_and(|deadline| due >= deadline) {
                    return;
                }
                let builder = requester.clone();
                let job = request.job.clone();
                let number = request.number;
                let Ok(body) = tokio::task::spawn_blocking(move || builder.body(&job, number)).await else { return };
                request.body = Some(body);
                request.due = Some(due.max(Instant::now()));
                sleep_until(due.into()).await;
            }
            send(&requester, request, &outcomes).await;
            ended.send_replace(Some(Instant::now()));
        });
        while in_flight.try_join_next().is_some() {}
    }
    in_flight.join_all().await;
}

async fn send(requester: &Requester, request: DueRequest, outcomes: &Outcomes) {
    let due = request.due.unwrap_or_else(Instant::now);
    let client = &requester.clients[request.number as usize % requester.clients.len()];
    let completion = requester.template.post(client, request.body.expect("a body")).await;
    // The receiver is gone if the measurement was stopped.
    let _ = outcomes.send(Outcome { due, max_tokens: request.job.output, completion });
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::{Map, Value};

    use super::super::metrics::Limits;
    use super::super::mock::{Seen, plain, server, stream};
    use super::super::prompts::Prompt;
    use super::super::template::{OptionalFields, Route};
    use super::*;
    use crate::bench::report::Report;

    async fn requester(respond: impl Fn(&Value) -> String + Send + Sync + 'static) -> (Arc<Requester>, Seen) {
        let (client, seen) = server(respond).await;
        let optional = OptionalFields { ignore_eos: false, min_tokens: false, usage: true };
        let template =
            RequestTemplate { route: Route::Completions, model: "toy".into(), extra: Map::new(), optional, texts: 1 };
        let source = PromptSource::File(vec![Prompt::Text("a".into()).into()]);
        (Arc::new(Requester { clients: vec![client], template, source }), seen)
    }

    fn jobs(count: u64) -> impl Iterator<Item = (u64, Job)> + Send {
        let job = Job { at: Duration::ZERO, prompt: 1, output: 1, ..Job::default() };
        (0..count).map(move |number| (number, job.clone()))
    }

    #[tokio::test]
    async fn each_client_waits_for_its_response() {
        let running = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let seen_most = most.clone();
        let (requester, seen) = requester(move |_| {
            seen_most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            std::thread::yield_now();
            running.fetch_sub(1, Ordering::SeqCst);
            stream(&["a"])
        })
        .await;
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        assert!(!drive(&requester, jobs(50), Pace::Clients(3), None, &mut metrics, begin, pending(), |_| {}).await);
        assert_eq!((metrics.ended(), metrics.failed()), (50, 0));
        let connections = seen.lock().unwrap().iter().map(|(connection, _)| *connection).max();
        assert!(most.load(Ordering::SeqCst) <= 3 && connections <= Some(2), "{most:?} {connections:?}");
    }

    #[tokio::test]
    async fn latency_counts_from_the_scheduled_time_of_a_late_request() {
        let (requester, _) = requester(|_| stream(&["a"])).await;
        let late = Duration::from_secs(100);
        let begin = Instant::now() - late;
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        drive(&requester, jobs(5), Pace::Timed, None, &mut metrics, begin, pending(), |_| {}).await;
        let mut report = Report::new("");
        metrics.add_to_report("", &mut report);
        let first = &report.to_json()["latencies"][0];
        assert_eq!(first["count"], 5);
        assert!(first["min"].as_f64().unwrap() / 1e9 > 99.9, "{first}");
    }

    #[tokio::test]
    async fn a_turn_follows_the_end_of_its_sessions_previous_request() {
        let service = Duration::from_millis(30);
        let pause = Duration::from_millis(20);
        let arrivals = Arc::new(std::sync::Mutex::new(HashMap::new()));
        let recorded = arrivals.clone();
        let (requester, _) = requester(move |request| {
            recorded.lock().unwrap().insert(request["max_tokens"].as_u64().unwrap(), Instant::now());
            std::thread::sleep(service);
            stream(&["a"])
        })
        .await;
        // The output length identifies a request. The turns of two sessions alternate.
        let turn = move |number: u64| {
            let pause = (number >= 2).then_some(pause);
            (number, Job { prompt: 1, output: number as u32, session: Some(number % 2), pause, ..Job::default() })
        };
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        drive(&requester, (0..6).map(turn), Pace::Timed, None, &mut metrics, begin, pending(), |_| {}).await;
        let arrivals = arrivals.lock().unwrap();
        assert!((2..6).all(|number| arrivals[&number] >= arrivals[&(number - 2)] + service + pause), "{arrivals:?}");
        let mut report = Report::new("");
        metrics.add_to_report("", &mut report);
        // A session's latencies and pauses do not overlap.
        let total = 6.0 * report.to_json()["latencies"][3]["mean"].as_f64().unwrap() / 1e9;
        assert!(total <= 2.0 * begin.elapsed().as_secs_f64(), "the latencies include the earlier turns");
    }

    #[tokio::test]
    async fn a_session_starts_no_turn_after_the_time_is_up() {
        let (requester, _) = requester(|_| stream(&["a"])).await;
        let begin = Instant::now();
        let time = Some(Duration::from_secs(1));
        let turns = jobs(3).map(move |(n, job)| (n, Job { session: Some(0), pause: time.filter(|_| n > 0), ..job }));
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        drive(&requester, turns, Pace::Timed, time, &mut metrics, begin, pending(), |_| {}).await;
        assert_eq!(metrics.ended(), 1);
    }

    #[tokio::test]
    async fn several_servers_take_turns() {
        let (mut requester, first) = requester(|_| stream(&["a"])).await;
        let (client, second) = server(|_| stream(&["a"])).await;
        Arc::get_mut(&mut requester).unwrap().clients.push(client);
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        drive(&requester, jobs(7), Pace::Clients(2), None, &mut metrics, begin, pending(), |_| {}).await;
        assert_eq!([first, second].map(|seen| seen.lock().unwrap().len()), [4, 3]);
    }

    #[tokio::test]
    async fn refused_requests_are_counted_and_the_rest_goes_on() {
        let count = AtomicUsize::new(0);
        let (requester, _) = requester(move |_| match count.fetch_add(1, Ordering::SeqCst) % 2 {
            0 => plain("429 Too Many Requests", &Value::Null),
            _ => stream(&["a"]),
        })
        .await;
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        drive(&requester, jobs(10), Pace::Clients(1), None, &mut metrics, begin, pending(), |_| {}).await;
        assert_eq!((metrics.ended(), metrics.failed()), (10, 5));
        assert!(metrics.all_failed().is_none());
    }

    #[tokio::test]
    async fn a_run_ends_on_stop_or_timeout() {
        let (requester, _) = requester(|_| stream(&["a"])).await;
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        assert!(
            drive(&requester, jobs(u64::MAX), Pace::Clients(1), None, &mut metrics, begin, ready(()), |_| {}).await
        );
        let time = Some(Duration::ZERO);
        assert!(
            !drive(&requester, jobs(u64::MAX), Pace::Clients(2), time, &mut metrics, begin, pending(), |_| {}).await
        );
        assert_eq!(metrics.ended(), 0, "a zero duration sends no requests");
    }
}
