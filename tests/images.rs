//! Images through the HTTP API and the command line, with real processes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::{Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};

use crate::adapters::assert_error;
use crate::common::vision::{MODELS, VisionModel, path};
use crate::ingress::cluster::{Node, name, until};
use crate::parallel::{DIVIDED, assert_close};

const CHAT: &str = "/v1/chat/completions";
const PICTURES: [&str; 10] =
    ["circle", "flag", "word", "number", "triangle", "bars", "stripes", "house", "terminal", "checkers"];

fn picture(name: &str) -> Vec<u8> {
    std::fs::read(path(&format!("{name}.png"))).unwrap()
}

fn data_url(bytes: &[u8]) -> String {
    format!("data:image/png;base64,{}", STANDARD.encode(bytes))
}

fn at(url: &str) -> Value {
    json!({"type": "image_url", "image_url": {"url": url}})
}

pub fn image(name: &str) -> Value {
    at(&data_url(&picture(name)))
}

fn user(content: impl Into<Value>) -> Value {
    json!({"role": "user", "content": content.into()})
}

/// The golden's question, with parts of these forms.
fn question(text_type: &str, image: impl Fn(&str) -> Value) -> Value {
    let text = |text| json!({"type": text_type, "text": text});
    json!([
        text("Compare "),
        image("circle"),
        text(" with the second one,"),
        image("flag"),
        text("and say how they differ.")
    ])
}

fn chat(messages: impl Into<Value>, tokens: usize) -> Value {
    json!({"messages": messages.into(), "max_tokens": tokens, "temperature": 0, "ignore_eos": true, "return_token_ids": true})
}

fn serve(model: &VisionModel, more: &[&str]) -> Node {
    Node::start(model.dir.path(), &name(), 2048, None, more)
}

fn ok(node: &Node, route: &str, body: &Value) -> Value {
    let (status, response) = node.post_to(route, body);
    assert_eq!(status, 200, "{response}");
    response
}

/// The message of the error for a user message with this part.
fn refusal(node: &Node, part: Value) -> String {
    let (status, response) = node.post_to(CHAT, &chat([user([part])], 1));
    assert_eq!(status, 400, "{response}");
    response["error"]["message"].as_str().unwrap().into()
}

fn images_encoded(node: &Node) -> u64 {
    until("the node to be idle", || node.busy() == 0);
    let metrics = node.get("/metrics");
    let line = metrics.lines().find(|line| line.contains("images_encoded_total") && !line.starts_with('#')).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn assert_matches_transformers(model: &VisionModel, node: &Node) {
    let response = ok(node, CHAT, &chat([user(question("text", image))], model.golden.greedy.len()));
    assert_eq!(response["prompt_token_ids"], json!(model.golden.prompt), "{}", model.name);
    assert_eq!(response["choices"][0]["token_ids"], json!(model.golden.greedy), "{}", model.name);
}

#[test]
fn chat_completions_match_transformers() {
    MODELS.map(VisionModel::write).iter().for_each(|model| assert_matches_transformers(model, &serve(model, &[])));
}

#[test]
fn tensor_and_pipeline_parallelism_match_transformers() {
    for model in ["qwen3-vl", "gemma3"].map(VisionModel::write) {
        assert_matches_transformers(&model, &serve(&model, &["-tp", "2", "-pp", "2", "--chunk-tokens", "24"]));
        assert_matches_transformers(&model, &serve(&model, &[DIVIDED, &["--chunk-tokens", "24"]].concat()));
    }
}

#[test]
fn every_api_gives_the_same_answer_and_count() {
    let model = VisionModel::write("qwen3-vl");
    let node = serve(&model, &[]);
    let count = model.golden.prompt.len();
    let options = json!({"temperature": 0, "ignore_eos": true, "max_tokens": 12});
    let with = |field: &str, content: Value| {
        let mut body = options.clone();
        body[field] = json!([user(content)]);
        body
    };
    let expected =
        ok(&node, CHAT, &with("messages", question("text", image)))["choices"][0]["message"]["content"].take();
    assert_eq!(
        ok(&node, "/tokenize", &with("messages", question("text", image)))["tokens"],
        json!(model.golden.prompt)
    );

    let input = question("input_text", |name| json!({"type": "input_image", "image_url": data_url(&picture(name))}));
    let response = ok(&node, "/v1/responses", &with("input", input));
    assert_eq!(
        (&response["output"][0]["content"][0]["text"], &response["usage"]["input_tokens"]),
        (&expected, &json!(count))
    );

    // The media type is wrong, and the data has line breaks.
    let wrapped =
        |name: &str| STANDARD.encode(picture(name)).as_bytes().chunks(76).collect::<Vec<_>>().join(&b"\r\n"[..]);
    let source = |name: &str| json!({"type": "base64", "media_type": "image/jpeg", "data": String::from_utf8(wrapped(name)).unwrap()});
    let body = with("messages", question("text", |name| json!({"type": "image", "source": source(name)})));
    assert_eq!(ok(&node, "/v1/messages", &body)["content"][0]["text"], expected);
    assert_eq!(ok(&node, "/v1/messages/count_tokens", &body)["input_tokens"], count);
    assert_eq!(images_encoded(&node), 2);

    let call = json!({"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "look", "input": {}}]});
    let result =
        json!({"type": "tool_result", "tool_use_id": "a", "content": [{"type": "image", "source": source("house")}]});
    ok(&node, "/v1/messages", &json!({"messages": [user("Look."), call, user([result])], "max_tokens": 1}));
    let output = json!([{"type": "input_image", "image_url": data_url(&picture("bars"))}]);
    let call = json!({"type": "function_call", "call_id": "a", "name": "look", "arguments": "{}"});
    let input = json!([user("Look."), call, {"type": "function_call_output", "call_id": "a", "output": output}]);
    ok(&node, "/v1/responses", &json!({"input": input, "max_output_tokens": 1}));
    assert_eq!(images_encoded(&node), 4);
}

#[test]
fn the_tenth_turn_with_ten_screenshots_encodes_one_image() {
    let model = VisionModel::write("gemma3");
    let disk = model.dir.path().join("kv");
    let mut messages = Vec::new();
    let start = || serve(&model, &["--kv-disk", disk.to_str().unwrap()]);
    let mut turn = |node: &Node, name| {
        messages.push(user([image(name), json!({"type": "text", "text": "And now?"})]));
        ok(node, CHAT, &chat(messages.clone(), 1));
        messages.push(json!({"role": "assistant", "content": "I see."}));
    };
    let mut node = start();
    PICTURES[..9].iter().for_each(|name| turn(&node, name));
    assert_eq!(images_encoded(&node), 9);
    // A new process has no recent embeddings, so only cached KV can save it work.
    node.signal(Signal::TERM);
    assert!(node.wait_for_exit().success());
    let node = start();
    turn(&node, PICTURES[9]);
    assert_eq!(images_encoded(&node), 1);
}

#[test]
fn different_images_of_one_size_share_no_block() {
    let model = VisionModel::write("gemma3");
    let node = serve(&model, &[]);
    let ask = |name| {
        let mut response =
            ok(&node, CHAT, &chat([user([image(name), json!({"type": "text", "text": "Which is it?"})])], 20));
        let cached = response["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap();
        (response["prompt_token_ids"].take(), response["choices"][0]["token_ids"].take(), cached)
    };
    let [first, other, again] = ["circle", "flag", "circle"].map(ask);
    assert!(first.0 == other.0 && first.1 != other.1 && other.2 == 0, "{other:?}");
    assert!(first.1 == again.1 && again.2 >= 48, "{again:?}");
}

#[test]
fn a_forwarded_request_carries_its_images() {
    let model = VisionModel::write("qwen3-vl");
    let cluster = name();
    // The prompt does not fit into the ingress, and the runner lends nothing.
    let runner = Node::start(model.dir.path(), &cluster, 2048, None, &["--lend", "0"]);
    let ingress = Node::start(model.dir.path(), &cluster, 64, Some(&runner), &[]);
    ingress.wait_for_peers(2);
    assert_matches_transformers(&model, &ingress);
    assert_eq!([&ingress, &runner].map(images_encoded), [0, 2]);
    let truncated = at(&data_url(&picture("terminal")[..5000]));
    let (status, response) = ingress.post_to(CHAT, &chat([user([truncated, image("flag")])], 1));
    assert!(status == 400 && response.to_string().contains("could not process image"), "{response}");
}

/// The header of a PNG file of this size, and the start of its data.
fn png_claiming(width: u32, height: u32) -> Vec<u8> {
    let mut file = picture("circle");
    file[16..24].copy_from_slice(&[width.to_be_bytes(), height.to_be_bytes()].concat());
    let checksum = crc32fast::hash(&file[12..29]);
    file[29..33].copy_from_slice(&checksum.to_be_bytes());
    file
}

/// A black PNG file without compression.
fn large_png(side: u32) -> Vec<u8> {
    let mut pixels = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::none());
    pixels.write_all(&vec![0; (side * (1 + 3 * side)) as usize]).unwrap();
    let header = [&side.to_be_bytes()[..], &side.to_be_bytes(), &[8, 2, 0, 0, 0]].concat();
    let chunk = |(kind, data): (&[u8], Vec<u8>)| {
        let tagged = [kind, &data].concat();
        [&(data.len() as u32).to_be_bytes()[..], &tagged, &crc32fast::hash(&tagged).to_be_bytes()].concat()
    };
    let chunks = [(&b"IHDR"[..], header), (b"IDAT", pixels.finish().unwrap()), (b"IEND", Vec::new())].map(chunk);
    [&b"\x89PNG\r\n\x1a\n"[..], &chunks.concat()].concat()
}

#[test]
fn floods_of_large_images_and_stalled_uploads_fit_into_2_gib() {
    let model = VisionModel::write("qwen3-vl");
    let dir = tempfile::tempdir().unwrap();
    let upload = vec![b' '; 60 << 20];
    std::fs::write(dir.path().join("large.png"), large_png(3200)).unwrap();
    let mut limited = Command::new("prlimit");
    limited.args(["--core=0", &format!("--data={}", 2u64 << 30), env!("CARGO_BIN_EXE_distkv")]);
    let files = model.dir.path().to_str().unwrap();
    let media = dir.path().to_str().unwrap();
    let options = [files, "--kv-tokens", "2048", "--allowed-local-media-path", media, "--max-waiting", "2"];
    let node = Node::serve_with(limited, &name(), None, &options);
    let part = at(&format!("file://{media}/large.png"));
    let images = chat([user([part.clone(), part])], 1);
    let (stalled, all_stalled) = std::sync::mpsc::channel();
    let stall = || {
        let mut socket = TcpStream::connect(&node.http).unwrap();
        let mut response = [0; 12];
        write!(socket, "POST {CHAT} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", upload.len() + 1)
            .unwrap();
        socket.write_all(&upload).unwrap();
        stalled.send(()).unwrap();
        socket.read_exact(&mut response).unwrap();
        String::from_utf8_lossy(&response[9..]).parse::<u16>().unwrap()
    };
    std::thread::scope(|scope| {
        let requests: Vec<_> = (0..640).map(|_| scope.spawn(|| node.post_to(CHAT, &images).0)).collect();
        let uploads: Vec<_> = (0..120).map(|_| scope.spawn(stall)).collect();
        let requests: Vec<_> = requests.into_iter().map(|it| it.join().unwrap()).collect();
        assert!(requests.contains(&200) && requests.iter().all(|status| [200, 429].contains(status)), "{requests:?}");
        all_stalled.iter().take(120).count();
        ok(&node, CHAT, &chat([user([image("circle")])], 1));
        let uploads: Vec<_> = uploads.into_iter().map(|it| it.join().unwrap()).collect();
        assert!(uploads.iter().all(|status| [408, 429].contains(status)), "{uploads:?}");
    });
    ok(&node, CHAT, &images);
    assert!(refusal(&node, at(&data_url(&png_claiming(10_000, 10_000)))).contains("this node has memory to decode"));
}

#[test]
fn bad_images_are_refused_within_a_memory_cap() {
    let model = VisionModel::write("qwen3-vl");
    let node = serve(&model, &[]);
    assert_matches_transformers(&model, &node);
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().as_raw_pid())).unwrap();
    let kib: u64 = status.split("VmSize:").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap();
    let cap = Some((kib << 10) + (512 << 20));
    prlimit(Some(node.pid()), Resource::As, Rlimit { current: cap, maximum: cap }).unwrap();

    let mut gif = std::fs::read(path("files/animated.gif")).unwrap();
    gif[6..10].fill(0xff);
    let mut jpeg = std::fs::read(path("files/cmyk.jpg")).unwrap();
    let frame = jpeg.windows(2).position(|marker| marker == [0xff, 0xc0]).unwrap();
    jpeg[frame + 5..frame + 9].fill(0x80);
    let mut webp = std::fs::read(path("files/rotated.webp")).unwrap();
    webp[24..30].copy_from_slice(&[0x40, 0x9c, 0, 0x40, 0x9c, 0]);
    for (file, expected) in [
        (png_claiming(40_000, 25_000), "40000x25000 pixels"),
        (png_claiming(1, 100_000), "1x100000 pixels"),
        (gif, "65535x65535 pixels"),
        (jpeg, "32896x32896 pixels"),
        (webp, "40001x40001 pixels"),
        (png_claiming(2, 1000), "too narrow"),
        (picture("terminal")[..5000].to_vec(), "damaged"),
        (b"%PDF-1.7".to_vec(), "PDF files are not read"),
        (b"text".to_vec(), "not a PNG, JPEG, WebP, GIF"),
        (std::fs::read(path("files/gray.jpg")).unwrap()[..500].to_vec(), "truncated"),
    ] {
        let message = refusal(&node, at(&data_url(&file)));
        assert!(message.contains(expected) && message.contains("could not process image"), "{message}");
    }
    let own_server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (part, expected) in [
        (at("data:image/png;base64,???"), "not valid base64"),
        (at(&format!("http://{}/a.png", own_server.local_addr().unwrap())), "--allowed-media-domains"),
        (at(&format!("file://{}", path("circle.png").display())), "--allowed-local-media-path"),
        (json!({"type": "input_image", "file_id": "file-1"}), "stores no files"),
        (json!({"type": "video_url", "video_url": {"url": "data:,"}}), "only text and image input"),
        (json!({"type": "input_audio", "input_audio": {"data": ""}}), "could not process audio"),
    ] {
        let message = refusal(&node, part);
        assert!(message.contains(expected), "{message}");
    }
    let (status, response) = node.post_to(CHAT, &chat([user(vec![image("circle"); 1001])], 1));
    assert!(status == 400 && response.to_string().contains("1001 images"), "{response}");
    // A history cannot be corrected, so it does not fail.
    let history = [
        user([at("data:,")]),
        json!({"role": "assistant", "content": "?"}),
        user("<|image_pad|>"),
        user([image("flag")]),
    ];
    ok(&node, CHAT, &chat(history, 1));
    assert_matches_transformers(&model, &node);
}

#[test]
fn an_unreadable_image_fails_only_the_turn_that_it_belongs_to() {
    let model = VisionModel::write("qwen3-vl");
    let node = serve(&model, &[]);
    let answer = json!({"role": "assistant", "content": "It is"});
    let prompt = |part: &Value| {
        ok(&node, CHAT, &chat([user([part.clone()]), answer.clone(), user("Go on.")], 1))["prompt_token_ids"].take()
    };
    let unread = at("data:,");
    let cut = at(&data_url(&picture("terminal")[..5000]));
    assert_eq!([prompt(&cut), prompt(&cut)], [prompt(&unread), prompt(&unread)]);
    for part in [unread, cut] {
        let mut begun = chat([user([part.clone()]), answer.clone()], 1);
        begun["continue_final_message"] = true.into();
        for body in [chat([user([part]), user("What is it?")], 1), begun] {
            assert_error(node.post_to(CHAT, &body), 400, "could not process image");
        }
    }
}

#[test]
fn every_form_of_a_part_gives_the_same_prompt() {
    let model = VisionModel::write("qwen3-vl");
    let node = serve(&model, &[]);
    let url = data_url(&picture("flag"));
    let reply = |parts: Value| {
        let mut reply = ok(&node, CHAT, &chat([user(parts)], 4));
        [reply["prompt_token_ids"].take(), reply["choices"][0]["token_ids"].take()]
    };
    let expected = reply(json!([at(&url), {"type": "text", "text": "What?"}]));
    for parts in [
        json!([{"image_url": url}, "What?"]),
        json!([{"image_url": {"url": url}, "uuid": "a"}, {"type": "text", "text": null}, "What?"]),
        json!([{"type": "image_url", "image_url": url}, {"type": "tool_reference", "name": "What?"}]),
        json!([{"type": "image", "url": url}, {"type": "input_text", "text": "What?"}]),
    ] {
        assert_eq!(reply(parts), expected);
    }
}

#[test]
fn a_request_sets_the_size_and_background_of_its_images_also_if_it_is_forwarded() {
    let model = VisionModel::write("qwen3-vl");
    let cluster = name();
    let size = json!({"max_pixels": 2048});
    let background = json!({"image": {"rgba_background_color": [0, 0, 255]}});
    let reference =
        serve(&model, &["--mm-processor-kwargs", &size.to_string(), "--media-io-kwargs", &background.to_string()]);
    let runner = Node::start(model.dir.path(), &cluster, 2048, None, &["--lend", "0"]);
    let ingress = Node::start(model.dir.path(), &cluster, 64, Some(&runner), &[]);
    ingress.wait_for_peers(2);
    let file = at(&data_url(&std::fs::read(path("files/transparent.png")).unwrap()));
    let logprobs = |node: &Node, fields: Value| {
        let mut body = chat([user([file.clone(), "Say what it is. ".repeat(9).into()])], 4);
        body["logprobs"] = true.into();
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        crate::training::logprobs(&ok(node, CHAT, &body)["choices"][0])
    };
    let expected = logprobs(&reference, json!({}));
    // These leave KV and embeddings of the same file in the caches.
    let others = [json!({}), json!({"mm_processor_kwargs": size})].map(|fields| logprobs(&ingress, fields));
    assert!(others.iter().all(|other| (other[0] - expected[0]).abs() > 1e-3), "{others:?} {expected:?}");
    assert_close(
        &logprobs(&ingress, json!({"mm_processor_kwargs": size, "media_io_kwargs": background})),
        &expected,
        "both",
    );
    assert_eq!([&ingress, &runner].map(images_encoded), [0, 3]);
    let log = serve(&model, &["--mm-processor-kwargs", r#"{"fps": 2}"#, "--media-io-kwargs", "{}"]).log();
    assert!(log.contains("`fps` has no effect") && log.contains("--media-io-kwargs has no effect"), "{log}");
    let mut invalid = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = invalid.args(["serve", "absent", "--media-io-kwargs", r#"{"image": {"image_mode": "L"}}"#]).output();
    assert!(String::from_utf8_lossy(&output.unwrap().stderr).contains("only RGB is supported"));
}

/// Serves a few files, and redirects `/to/URL`. Returns the port.
fn web_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let head: Vec<_> =
                BufReader::new(&socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let (status, body) = match head[0].split(' ').nth(1).unwrap() {
                "/flag.png" | "/my%20caf%C3%A9.png" => ("200 OK".into(), picture("flag")),
                "/moved" => ("302 Found\r\nLocation: /my caf\u{e9}.png".into(), Vec::new()),
                "/packed" => {
                    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                    packed.write_all(&picture("flag")).unwrap();
                    ("200 OK\r\nContent-Encoding: gzip".into(), packed.finish().unwrap())
                }
                "/endless" => ("200 OK".into(), vec![0; 40 << 20]),
                "/loop" => ("302 Found\r\nLocation: loop".into(), Vec::new()),
                other => match other.strip_prefix("/to/") {
                    Some(target) => (format!("302 Found\r\nLocation: {target}"), Vec::new()),
                    None => ("404 Not Found".into(), Vec::new()),
                },
            };
            // The client closes the connection at its size limit.
            _ = socket
                .write_all(&[format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n").as_bytes(), &body].concat());
        }
    });
    port
}

#[test]
fn urls_are_read_only_from_the_allowed_domains_and_directory() {
    let model = VisionModel::write("qwen3-vl");
    let port = web_server();
    let dir = tempfile::tempdir().unwrap();
    let allowed = dir.path().join("allowed");
    std::fs::create_dir(&allowed).unwrap();
    ["allowed/a b.png", "secret.png"]
        .iter()
        .for_each(|name| std::fs::write(dir.path().join(name), picture("flag")).unwrap());
    std::os::unix::fs::symlink(dir.path().join("secret.png"), allowed.join("link.png")).unwrap();
    let allowed = allowed.to_str().unwrap();
    let node = serve(&model, &["--allowed-media-domains", "127.0.0.1", "--allowed-local-media-path", allowed]);
    let answer = |part| ok(&node, CHAT, &chat([user([part])], 8))["choices"][0]["token_ids"].take();
    let base = format!("http://127.0.0.1:{port}");
    let expected = answer(image("flag"));
    let served =
        ["flag.png", "to//flag.png", "my caf\u{e9}.png", "moved", "packed"].map(|path| format!("{base}/{path}"));
    for url in served.into_iter().chain([format!("file://{allowed}/a%20b.png")]) {
        assert_eq!(answer(at(&url)), expected, "{url}");
    }
    for (url, expected) in [
        (format!("http://localhost:{port}/flag.png"), "--allowed-media-domains"),
        (format!("http://127.0.0.1@localhost:{port}/flag.png"), "--allowed-media-domains"),
        (format!("{base}/to/http://localhost:{port}/flag.png"), "--allowed-media-domains"),
        (format!("{base}/loop"), "redirects"),
        (format!("{base}/missing"), "404"),
        (format!("{base}/endless"), "more than 33554432 bytes"),
        (format!("file://{allowed}/../secret.png"), "no such file"),
        (format!("file://{allowed}/link.png"), "no such file"),
    ] {
        let message = refusal(&node, at(&url));
        assert!(message.contains(expected), "{url}: {message}");
    }
}

#[test]
fn a_model_without_its_tower_serves_text() {
    let model = VisionModel::write("mistral3");
    let assert_serves_text = |node: Node| {
        assert!(refusal(&node, image("flag")).contains("only text input is supported"));
        ok(&node, CHAT, &chat([user("Hello")], 1));
        node.log()
    };
    assert!(!assert_serves_text(serve(&model, &["--language-model-only"])).contains("takes no images"));
    std::fs::write(model.dir.path().join("preprocessor_config.json"), r#"{"resample": 0}"#).unwrap();
    assert!(assert_serves_text(serve(&model, &[])).contains("takes no images: preprocessor_config.json: `resample`"));
}

#[test]
fn a_node_without_a_model_lays_out_the_images_of_every_family() {
    let cluster = name();
    let front = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "1MiB"]);
    for model in MODELS.map(VisionModel::write) {
        let runner = Node::start(model.dir.path(), &cluster, 2048, Some(&front), &["--served-model-name", "vision"]);
        until("the model to be listed", || front.get("/v1/models").contains("vision"));
        assert_matches_transformers(&model, &front);
        assert_eq!(images_encoded(&runner), 2);
        runner.signal(Signal::TERM);
        until("the model to be gone", || !front.get("/v1/models").contains("vision"));
    }
}

#[test]
fn generate_and_batch_take_images() {
    let model = VisionModel::write("gemma4-e");
    let body = chat([user([image("flag"), json!({"type": "text", "text": "What?"})])], 8);
    let expected = ok(&serve(&model, &[]), CHAT, &body)["choices"][0]["token_ids"].take();
    let run = |subcommand: &str, arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.arg(subcommand).arg(model.dir.path()).args(["--math", "exact", "--kv-dtype", "f32", "--no-pin"]);
        let output = command.args(arguments).current_dir(model.dir.path()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let flag = path("flag.png");
    let printed = run(
        "generate",
        &["--image", flag.to_str().unwrap(), "-p", "What?", "--max-tokens", "8", "--ignore-eos", "--json"],
    );
    assert_eq!(serde_json::from_slice::<Value>(&printed).unwrap()["tokens"], expected);

    let line = json!({"custom_id": "a", "method": "POST", "url": CHAT, "body": body});
    std::fs::write(model.dir.path().join("in.jsonl"), format!("{line}\n")).unwrap();
    run("batch", &["-i", "in.jsonl", "-o", "out.jsonl", "--kv-tokens", "1024"]);
    let result: Value = serde_json::from_slice(&std::fs::read(model.dir.path().join("out.jsonl")).unwrap()).unwrap();
    assert_eq!(result["response"]["body"]["choices"][0]["token_ids"], expected);
}
