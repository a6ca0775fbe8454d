//! Sends requests on schedule and collects their outcomes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::client::Client;
use super::figures::{Figures, Outcome};
use super::form::Form;
use super::prompts::Source;
use crate::sim::workload::Job;

/// Arrival process of the requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: each of this many clients sends its next request when the last one finishes.
    Clients(usize),
    /// Open loop: each request is sent at its scheduled time.
    Timed,
}

/// Everything needed to build and send requests to one server.
pub struct Asker {
    pub client: Client,
    pub form: Form,
    pub source: Source,
}

/// A request that is ready to be sent.
struct Order {
    due: Option<Instant>,
    body: Bytes,
    wanted: u32,
}

/// Number of requests built ahead of sending.
const AHEAD: usize = 64;
/// Interval between samples of the event loop's lag.
const TICK: Duration = Duration::from_millis(10);

/// Sends `jobs`; closed-loop clients start none after `begin + time`. Calls `watch` whenever the metrics change.
/// Returns true if `stop` resolved first.
pub async fn drive(
    asker: &Arc<Asker>,
    jobs: impl Iterator<Item = (u64, Job)> + Send + 'static,
    pace: Pace,
    time: Option<Duration>,
    figures: &mut Figures,
    begin: Instant,
    stop: impl Future<Output = ()>,
    watch: impl Fn(&Figures),
) -> bool {
    let (orders, ready) = mpsc::channel(AHEAD);
    let author = asker.clone();
    // Use a thread: long prompts are slow to build, and a thread's sleep is more precise than the event loop's timer.
    std::thread::spawn(move || write(&author, jobs, pace, begin, &orders));
    let end = time.map(|time| begin + time);
    let (outcomes, mut ended) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    match pace {
        Pace::Clients(clients) => {
            let ready = Arc::new(Mutex::new(ready));
            for _ in 0..clients {
                tasks.spawn(ask_in_turn(asker.clone(), ready.clone(), end, outcomes.clone()));
            }
        }
        Pace::Timed => drop(tasks.spawn(ask_on_time(asker.clone(), ready, outcomes.clone()))),
    }
    drop(outcomes);
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            outcome = ended.recv() => match outcome {
                Some(outcome) => figures.add(outcome),
                None => return false,
            },
            due = ticks.tick() => figures.late(due.elapsed()),
            () = &mut stop => {
                while let Ok(outcome) = ended.try_recv() {
                    figures.add(outcome);
                }
                return true;
            }
        }
        watch(figures);
    }
}

/// Builds the requests and queues them; open-loop requests are queued at their scheduled time.
fn write(
    asker: &Asker,
    jobs: impl Iterator<Item = (u64, Job)>,
    pace: Pace,
    begin: Instant,
    orders: &mpsc::Sender<Order>,
) {
    for (number, job) in jobs {
        let body = asker.form.body(asker.source.ask(&job, number), job.answer);
        let due = (pace == Pace::Timed).then(|| begin + job.at);
        if let Some(due) = due {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        // The measurement has ended.
        if orders.blocking_send(Order { due, body, wanted: job.answer }).is_err() {
            return;
        }
    }
}

type Outcomes = mpsc::UnboundedSender<Outcome>;

/// One closed-loop client.
async fn ask_in_turn(
    asker: Arc<Asker>,
    orders: Arc<Mutex<mpsc::Receiver<Order>>>,
    end: Option<Instant>,
    outcomes: Outcomes,
) {
    loop {
        let order = orders.lock().await.recv().await;
        let Some(order) = order.filter(|_| end.is_none_or(|end| Instant::now() < end)) else { return };
        ask(&asker, order, &outcomes).await;
    }
}

/// The open loop: sends each request concurrently as soon as it is queued.
async fn ask_on_time(asker: Arc<Asker>, mut orders: mpsc::Receiver<Order>, outcomes: Outcomes) {
    let mut asked = JoinSet::new();
    while let Some(order) = orders.recv().await {
        let (asker, outcomes) = (asker.clone(), outcomes.clone());
        asked.spawn(async move { ask(&asker, order, &outcomes).await });
        while asked.try_join_next().is_some() {}
    }
    asked.join_all().await;
}

async fn ask(asker: &Asker, order: Order, outcomes: &Outcomes) {
    let due = order.due.unwrap_or_else(Instant::now);
    let answer = asker.client.stream(asker.form.route.path(), order.body).await;
    // The receiver is gone if the measurement was stopped.
    let _ = outcomes.send(Outcome { due, wanted: order.wanted, answer });
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::{Map, Value};

    use super::super::figures::Limits;
    use super::super::form::{Optional, Route};
    use super::super::mock::{Seen, plain, server, stream};
    use super::super::prompts::Prompt;
    use super::*;
    use crate::bench::report::Report;

    async fn asker(answer: impl Fn(&Value) -> String + Send + Sync + 'static) -> (Arc<Asker>, Seen) {
        let (client, seen) = server(answer).await;
        let optional = Optional { ignore_eos: false, min_tokens: false, usage: true };
        let form = Form { route: Route::Completions, model: "toy".into(), extra: Map::new(), optional };
        (Arc::new(Asker { client, form, source: Source::File(vec![Prompt::Text("a".into()).into()]) }), seen)
    }

    fn jobs(count: u64) -> impl Iterator<Item = (u64, Job)> + Send {
        let job = Job { at: Duration::ZERO, prompt: 1, answer: 1, shared: Vec::new(), shared_tokens: 0 };
        (0..count).map(move |number| (number, job.clone()))
    }

    #[tokio::test]
    async fn each_client_waits_for_its_answer() {
        let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let seen_most = most.clone();
        let (asker, seen) = asker(move |_| {
            seen_most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            std::thread::yield_now();
            running.fetch_sub(1, Ordering::SeqCst);
            stream(&["a"])
        })
        .await;
        let begin = Instant::now();
        let mut figures = Figures::new(Limits::default(), begin);
        assert!(!drive(&asker, jobs(50), Pace::Clients(3), None, &mut figures, begin, pending(), |_| {}).await);
        assert_eq!((figures.ended(), figures.failed()), (50, 0));
        let connections = seen.lock().unwrap().iter().map(|(connection, _)| *connection).max();
        assert!(most.load(Ordering::SeqCst) <= 3 && connections <= Some(2), "{most:?} {connections:?}");
    }

    #[tokio::test]
    async fn a_request_that_is_sent_late_was_due_all_the_same() {
        let (asker, _) = asker(|_| stream(&["a"])).await;
        let late = Duration::from_secs(100);
        let Some(begin) = Instant::now().checked_sub(late) else { return };
        let mut figures = Figures::new(Limits::default(), begin);
        drive(&asker, jobs(5), Pace::Timed, None, &mut figures, begin, pending(), |_| {}).await;
        let mut report = Report::new("");
        figures.tell("", &mut report);
        let first = &report.to_json()["latencies"][0];
        assert_eq!(first["count"], 5);
        assert!(first["min"].as_f64().unwrap() / 1e9 > 99.9, "{first}");
    }

    #[tokio::test]
    async fn refused_requests_are_counted_and_the_rest_goes_on() {
        let count = AtomicUsize::new(0);
        let (asker, _) = asker(move |_| match count.fetch_add(1, Ordering::SeqCst) % 2 {
            0 => plain("429 Too Many Requests", &Value::Null),
            _ => stream(&["a"]),
        })
        .await;
        let begin = Instant::now();
        let mut figures = Figures::new(Limits::default(), begin);
        drive(&asker, jobs(10), Pace::Clients(1), None, &mut figures, begin, pending(), |_| {}).await;
        assert_eq!((figures.ended(), figures.failed()), (10, 5));
        assert!(figures.all_failed().is_none());
    }

    #[tokio::test]
    async fn it_ends_when_it_is_told_to() {
        let (asker, _) = asker(|_| stream(&["a"])).await;
        let begin = Instant::now();
        let mut figures = Figures::new(Limits::default(), begin);
        assert!(drive(&asker, jobs(u64::MAX), Pace::Clients(1), None, &mut figures, begin, ready(()), |_| {}).await);
        let time = Some(Duration::ZERO);
        assert!(!drive(&asker, jobs(u64::MAX), Pace::Clients(2), time, &mut figures, begin, pending(), |_| {}).await);
        assert_eq!(figures.ended(), 0, "a zero duration sends no requests");
    }
}
