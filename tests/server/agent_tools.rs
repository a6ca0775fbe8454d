//! Tools that the client or a provider runs, restricted choices of tools, and tools together with a structured output.

use std::sync::{Arc, Mutex};

use distkv_engine::engine::FinishReason;
use serde_json::{Value, json};

use super::agents::{MESSAGES, RESPONSES, Scripted, user};
use super::http::Server;
use super::toy::{self, Model, ToyText};

const CHAT: &str = "/v1/chat/completions";
const CALL: &str = "<tool_call>{\"name\": \"a\", \"arguments\": {}}</tool_call>";

fn function(name: &str) -> Value {
    json!({"type": "function", "function": {"name": name}})
}

/// The field that the error names, or the whole message of Anthropic's.
fn refusal(model: &Scripted, path: &str, body: Value) -> String {
    let reply = model.server.post(path, &body);
    assert_eq!(reply.status, 400, "{body}");
    let error = &reply.json()["error"];
    error["param"].as_str().or(error["message"].as_str()).unwrap().to_owned()
}

#[test]
fn a_hosted_tool_is_left_out_only_if_the_model_has_another() {
    let model = Scripted::new("b");
    let search = json!({"type": "web_search_20250305", "name": "web_search"});
    let read = json!({"name": "read", "input_schema": {"type": "object"}});
    let message =
        |tools, choice| json!({"messages": [user("a")], "max_tokens": 9, "tools": tools, "tool_choice": choice});
    model.post(MESSAGES, message(json!([search, read]), json!({"type": "any"})));
    assert!(model.prompt().contains("[1 tools]"));
    model.post(MESSAGES, message(json!([search]), json!({"type": "none"})));
    for body in [
        message(json!([search]), json!({"type": "auto"})),
        message(json!([search, read]), json!({"type": "tool", "name": "web_search"})),
    ] {
        assert!(refusal(&model, MESSAGES, body).contains("tools[0] because this server runs no tools"));
    }

    let with_servers = json!({"messages": [user("a")], "max_tokens": 9, "mcp_servers": [{"type": "url"}]});
    assert!(refusal(&model, MESSAGES, with_servers).contains("mcp_servers because"));

    assert_eq!(refusal(&model, CHAT, json!({"messages": [user("a")], "web_search_options": {}})), "web_search_options");

    let search = json!({"type": "web_search"});
    let read = json!({"type": "function", "name": "read"});
    model.post(RESPONSES, json!({"input": "a", "tools": [read, search]}));
    for (tools, choice) in [
        (json!([search, search]), json!("auto")),
        (json!([search, read]), search.clone()),
        (json!([search, read]), json!({"type": "allowed_tools", "tools": [search]})),
        (json!([{"type": "shell", "environment": {"type": "container_auto"}}]), json!("auto")),
        (json!([{"type": "computer"}, read]), json!("auto")),
    ] {
        assert_eq!(
            refusal(&model, RESPONSES, json!({"input": "a", "tools": tools, "tool_choice": choice})),
            "tools[0]"
        );
    }
}

#[test]
fn anthropics_tools_that_the_client_runs_have_their_schemas() {
    let model = Scripted::new("b");
    let body =
        |tool| json!({"messages": [user("a")], "max_tokens": 9, "tools": [tool], "tool_choice": {"type": "any"}});
    for (kind, has, lacks) in [
        ("bash_20250124", "restart", "path"),
        ("text_editor_20250124", "undo_edit", "insert_text"),
        ("text_editor_20250728", "insert_text", "undo_edit"),
        ("memory_20250818", "old_path", "undo_edit"),
    ] {
        model.post(MESSAGES, body(json!({"type": kind, "name": "tool"})));
        let grammar = model.grammar().unwrap();
        assert!(grammar.contains(has) && !grammar.contains(lacks), "{kind}: {grammar}");
    }
    assert!(refusal(&model, MESSAGES, body(json!({"name": "f", "parameters": {}}))).contains("tools[0].input_schema"));
    assert!(refusal(&model, MESSAGES, body(json!({"type": "computer_20250124", "name": "c"}))).contains("computer_"));
}

#[test]
fn calls_of_openais_built_in_tools_have_their_own_items() {
    let model = Scripted::new(concat!(
        r#"<tool_call>{"name": "apply_patch", "arguments": {"type": "delete_file", "path": "x", "diff": ""}}</tool_call>"#,
        r#"<tool_call>{"name": "local_shell", "arguments": {"command": ["ls"], "timeout_ms": 5}}</tool_call>"#,
        r#"<tool_call>{"name": "shell", "arguments": {"commands": ["pwd"]}}</tool_call>"#,
    ));
    let tools = json!([{"type": "apply_patch"}, {"type": "local_shell"}, {"type": "shell"}]);
    let response = model.post(RESPONSES, json!({"input": "a", "tools": tools}));
    assert!(model.grammar().unwrap().contains("update_file"));
    let [patch, local, shell] = &response["output"].as_array().unwrap()[..] else { panic!("{response}") };
    assert_eq!(
        [&patch["type"], &local["type"], &shell["type"]],
        ["apply_patch_call", "local_shell_call", "shell_call"]
    );
    assert_eq!(patch["operation"], json!({"type": "delete_file", "path": "x"}));
    let exec = json!({"type": "exec", "command": ["ls"], "env": {}, "timeout_ms": 5, "working_directory": null});
    assert_eq!(local["action"], exec);
    assert_eq!(shell["action"]["commands"], json!(["pwd"]));

    let failed = json!({"type": "apply_patch_call_output", "call_id": patch["call_id"], "status": "failed"});
    let listing = json!({"type": "local_shell_call_output", "id": local["call_id"], "output": "README"});
    let folder = json!({"type": "shell_call_output", "call_id": shell["call_id"], "output": [{"stdout": "/srv"}]});
    model.post(
        RESPONSES,
        json!({"previous_response_id": response["id"], "input": [failed, listing, folder], "tools": tools}),
    );
    assert!(
        ["\"name\":\"apply_patch\"", "<tool>failed", "<tool>README", "/srv"]
            .iter()
            .all(|text| model.prompt().contains(text))
    );
}

#[test]
fn allowed_tools_restrict_the_calls_and_not_the_prompt() {
    let model = Scripted::new(CALL);
    let chat =
        |choice| json!({"messages": [user("q")], "tools": [function("a"), function("b")], "tool_choice": choice});
    let allowed =
        |mode, name| json!({"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": [function(name)]}});
    model.post(CHAT, chat(json!("auto")));
    let prompt = model.prompt();
    for mode in ["auto", "required"] {
        model.post(CHAT, chat(allowed(mode, "a")));
        let grammar = model.grammar().unwrap();
        assert!(grammar.contains(r#""const":"a""#) && !grammar.contains(r#""const":"b""#), "{grammar}");
        assert_eq!(grammar.contains("TEXT"), mode == "auto");
        assert_eq!(model.prompt(), prompt);
    }
    assert_eq!(refusal(&model, CHAT, chat(allowed("auto", "c"))), "tool_choice");
    assert_eq!(refusal(&model, CHAT, chat(allowed("often", "a"))), "tool_choice.allowed_tools.mode");
}

#[test]
fn a_message_between_agents_is_shown_whole() {
    let model = Scripted::new("b");
    let content =
        json!([{"type": "input_text", "text": "Task:"}, {"type": "encrypted_content", "encrypted_content": "Count."}]);
    model.post(RESPONSES, json!({"input": [{"type": "agent_message", "author": "/root", "content": content}]}));
    assert_eq!(model.prompt(), "<user>Message from the agent /root:\nTask:\nCount.<assistant>");
}

/// A model that writes `free` if it may, and otherwise what its grammar demands. Also returns the prompts that it has had.
fn model_that_writes(free: String) -> (Server, Arc<Mutex<Vec<String>>>) {
    let prompts = Arc::new(Mutex::new(Vec::new()));
    let seen = prompts.clone();
    let model = toy::model(move |submitted| {
        let request = &submitted.request;
        seen.lock().unwrap().push(request.prompt.iter().map(|id| char::from(*id as u8)).collect());
        let output = match request.sampling.constraint.as_ref().unwrap().grammar() {
            grammar if grammar.starts_with("start: form") => "{\"mass\": 56}",
            grammar if grammar.starts_with("start: calls") => CALL,
            _ => &free,
        };
        submitted.started(0);
        submitted.emit(output);
        submitted.finish(FinishReason::Stop);
        Ok(())
    });
    let text = Arc::new(ToyText { template: Some("<think></think><tool_call>") });
    (Server::start(Model { text, max_len: 4096, ..model }), prompts)
}

#[test]
fn with_tools_and_a_format_the_model_calls_or_replies_as_it_intends() {
    let body = json!({"messages": [user("q")], "tools": [function("a")], "response_format": {"type": "json_object"}});
    let long = format!("{}{CALL}", "word ".repeat(20));
    for thought in ["", "<think>hm</think>\n"] {
        for (free, is_call, runs) in [
            ("The mass is 56.", false, 2),
            ("{\"weight\": 1}", false, 2),
            ("", false, 2),
            (&long, false, 2),
            (&format!("{}{CALL}", if thought.is_empty() { " ".repeat(64) } else { long.clone() }), false, 2),
            (&format!("Let me look.{CALL}"), true, 1),
            (CALL, true, 1),
        ] {
            let (server, prompts) = model_that_writes(format!("{thought}{free}"));
            let response = server.post(CHAT, &body).json();
            let message = &response["choices"][0]["message"];
            let content = if is_call { Value::Null } else { "{\"mass\": 56}".into() };
            assert_eq!((&message["content"], message["tool_calls"].is_array()), (&content, is_call), "{free}");
            assert_eq!(message["reasoning"].as_str(), (!thought.is_empty()).then_some("hm"));
            let output = if is_call { CALL } else { "{\"mass\": 56}" };
            let generated = response["usage"]["completion_tokens"].as_u64().unwrap() as usize;
            let discarded = generated - thought.len() - output.len();
            assert!(discarded <= free.len().min(64) && (discarded == 0) == ["", CALL].contains(&free), "{free}");
            let prompts = prompts.lock().unwrap().clone();
            assert_eq!(prompts[1..], vec![format!("{}{thought}", prompts[0]); runs - 1], "{free}");
        }
    }
}

#[test]
fn discarded_text_takes_nothing_from_max_tokens_and_reaches_no_stream() {
    let (server, _) = model_that_writes("The mass of iron is about 56.".into());
    let format = json!({"type": "json_object"});
    let body = json!({"messages": [user("q")], "tools": [function("a")], "response_format": format, "max_tokens": 13, "stream": true});
    let (chunks, _) = server.post(CHAT, &body).events();
    let deltas = chunks.iter().map(|chunk| &chunk["choices"][0]["delta"]);
    assert_eq!(String::from_iter(deltas.clone().filter_map(|delta| delta["content"].as_str())), "{\"mass\": 56}");
    assert_eq!(deltas.filter(|delta| delta["role"].is_string()).count(), 1);
}

#[test]
fn each_choice_has_the_logprobs_of_its_structured_output_alone() {
    let (server, _) = model_that_writes("The mass is 56.".into());
    let format = json!({"type": "json_object"});
    let body =
        json!({"messages": [user("q")], "tools": [function("a")], "response_format": format, "n": 2, "logprobs": true});
    let response = server.post(CHAT, &body).json();
    for index in 0..2 {
        let tokens = response["choices"][index]["logprobs"]["content"].as_array().unwrap();
        assert_eq!(String::from_iter(tokens.iter().map(|it| it["token"].as_str().unwrap())), "{\"mass\": 56}");
    }
}
