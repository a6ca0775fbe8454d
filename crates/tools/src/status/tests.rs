//! The report for given contents of `/cluster`.

use super::*;
use serde_json::json;

#[test]
fn instances_are_grouped_by_model() {
    let instances = [Value::Null, json!("b"), json!("a"), json!("b")].map(|model| json!({"model": model}));
    assert_eq!(Value::from_iter(by_model(&instances).map(|it| it["model"].clone())), json!(["a", "b", "b", null]));
}

#[test]
fn the_cluster_renders_as_tables() {
    let cluster = json!({
        "self": "a",
        "instances": [
            {"id": "a", "host_name": "n1", "device": "cuda:3", "rank": 0, "model": "toy", "http": "127.0.0.1:8000", "state": "ready", "blocks_total": 128,
             "blocks_free": 4, "blocks_cached": 9, "blocks_lent": 0, "blocks_borrowed": 70, "block_tokens": 16,
             "running": 1, "waiting": 0, "row_age_ms": 0},
            {"id": "b", "host_name": "n2", "device": "cpu", "rank": 1, "model": null, "http": "127.0.0.1:8001", "state": "ready", "blocks_total": 1000,
             "blocks_free": 930, "blocks_lent": 70, "blocks_borrowed": 0, "block_tokens": 16, "running": 0,
             "waiting": 0, "row_age_ms": 12},
        ],
        "in_flight": [{"request_id": "=a\"b", "key": "alice", "stage": "decode", "output_tokens": 17, "age_ms": 2500, "runner": "n1 (a)"}],
        "loans": [{"id": 7, "debtor": "a", "creditor": "b", "request": 3, "blocks": 70, "epoch": 1}],
        "debts": [{"debtor": "a", "creditor": "b", "blocks": 70}],
        "links": [{"from": "a", "to": "b", "transport": "shm", "rtt_us": 8.25}],
        "paths": [
            {"from": "a", "to": "b", "transport": "shm", "exchange_us": 7.21, "mb_s": 9000.0, "error": null,
             "lane": true, "direct": false},
            {"from": "a", "to": "b", "transport": "tcp", "exchange_us": null, "mb_s": null, "error": "refused",
             "lane": false, "direct": false},
        ],
        "decisions": [{"age_ms": 2100, "request": 3, "blocks": 70, "from": "b", "to": "home",
                       "why": "creditor_leaves", "because": "it is draining"}],
        "moves": {"sent_blocks": 0, "fetched_blocks": 12},
        "recovery": {"recoveries": 1, "recomputed_tokens": 48},
        "requests": {"placed_elsewhere": 3, "continued": 1},
    });
    let expected = "\
NODE  HTTP            STATE  MODEL     RUNNING  WAITING  TOK/S   KV
n1    127.0.0.1:8000  ready  toy             1        0      0  97%
n2    127.0.0.1:8001  ready  (lender)        0        0      0   7%

2 instances as seen by a: 1 running, 0 waiting
1128 rBlocks (18048 tokens), 934 free (14944 tokens), 70 lent

INSTANCE  HOST  DEVICE  RANK  MODEL     BLOCKS  FREE  CACHED  LENT  BORROWED  TOKENS  ROW AGE
a*        n1    cuda:3     0  toy          128     4       9     0        70    2048     self
b         n2    cpu        1  (lender)    1000   930       -    70         0   16000    12 ms

REQUEST  KEY    STAGE   OUTPUT    AGE  RUNNER
=a\"b     alice  decode      17  2.5 s  n1 (a)

LOAN  DEBTOR             CREDITOR    REQUEST  BLOCKS  EPOCH
   7  a (n1 cuda:3)  ->  b (n2 cpu)        3      70      1

DEBTOR               CREDITOR    BLOCKS
a (n1 cuda:3)  owes  b (n2 cpu)      70

FROM               TO          TRANSPORT     RTT
a (n1 cuda:3)  ->  b (n2 cpu)  shm        8.2 us

PATH               TO          TRANSPORT  EXCHANGE    BANDWIDTH  USED
a (n1 cuda:3)  ->  b (n2 cpu)  shm          7.2 us  9000.0 MB/s  lane
a (n1 cuda:3)  ->  b (n2 cpu)  tcp               -            -  refused

PLANNED  REQUEST  BLOCKS  FROM            TO    WHY              BECAUSE
    2 s        3      70  b (n2 cpu)  ->  home  creditor_leaves  it is draining

moves: sent_blocks 0 fetched_blocks 12

recovery: recoveries 1 recomputed_tokens 48

requests: placed_elsewhere 3 continued 1
";
    let shown = render(&cluster);
    assert_eq!(shown, expected, "\n{shown}");
}

#[test]
fn a_long_queue_does_not_hide_other_waits() {
    let wait = |request: usize, description, stuck| json!({"request": request, "tokens": 40, "waited_ms": 61_300, "description": description, "stuck": stuck});
    let queued = (0..WAITERS + 3).map(|request| wait(request, "the queue", false));
    let shown = waits(&Vec::from_iter(queued.chain([wait(99, "creditors to reply", true)])));
    let lines: Vec<_> = shown.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(lines[1..3], ["WAITING HERE TOKENS WAITED FOR", "0 40 61.3 s the queue"]);
    assert_eq!(lines[2 + WAITERS..], ["99 40 61.3 s creditors to reply (stuck)", "3 more - - the queue"]);
}

#[test]
fn cache_tiers_render_as_tables() {
    let shown = render(&json!({
        "instances": [{"id": "a", "host_tier": {"total": 90, "free": 80, "cached": 70, "lent": 10}}, {"id": "b"}],
        "cache": {"prompt_tokens": 1000, "tiers": [
            {"tier": "host", "hit_tokens": 640, "hit_bytes": 3 << 20, "mean_latency_ms": 2.5,
             "used_bytes": 5 << 20, "capacity_bytes": 1 << 30},
            {"tier": "peer", "hit_tokens": 0, "hit_bytes": 0},
        ]},
    }));
    let lines: Vec<String> = shown.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    for line in ["a 90 80 70 10", "host 5.0 MiB 1.0 GiB 640 64% 3.0 MiB 2.5 ms", "peer - - 0 0% 0 B -"] {
        assert!(lines.iter().any(|shown| shown == line), "{line} is not in\n{shown}");
    }
}

#[test]
fn missing_and_malformed_fields_are_tolerated() {
    for cluster in [json!({}), json!([]), json!({"instances": [{}], "loans": [{}, 3], "links": [{"rtt_us": "x"}]})] {
        assert!(render(&cluster).contains("INSTANCE"));
    }
    assert!(render(&json!({"instances": [{"id": "a\u{1b}[2J"}]})).contains(r"a\u001b[2J"));
}

#[test]
fn an_unreachable_node_gives_a_one_line_error() {
    // Bind and drop to get a port with no listener.
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let args = Args { url: address.to_string(), json: false, watch: false, api_key: None, trust: Trust::default() };
    let error = format!("{:#}", run(args).unwrap_err());
    assert!(error.contains(&format!("cannot reach http://{address}/cluster")), "{error}");
    assert!(error.contains("--url") && !error.contains('\n'), "{error}");
}

#[test]
fn the_price_of_each_creditor_and_the_reason_not_to_borrow_are_shown() {
    let text = render(&json!({
        "waits": [{"request": 4, "tokens": 9, "waited_ms": 10, "description": "memory", "borrowing": "too slow"}],
        "creditors": [
            {"id": "b", "blocks": 70, "reply_ms": 9.5, "surcharge_ms": 2.0, "adds_ms": 4.3, "failures": 0},
            {"id": "c", "blocks": 0, "reply_ms": 41.0, "surcharge_ms": 39.0, "adds_ms": 0.0, "failures": 3,
             "last_failure": "no reply", "avoided_ms": 8200},
        ],
    }));
    let expected = "\
request 4 has not borrowed: too slow

CREDITOR OF THIS NODE  BORROWED  REPLIES IN  OF THAT, SURCHARGE  ADDS TO A STEP  TROUBLE
b                            70      9.5 ms              2.0 ms          4.3 ms
c                             0     41.0 ms             39.0 ms          0.0 ms  avoided for 9 s: no reply
";
    assert!(text.contains(expected), "{text}");
}
