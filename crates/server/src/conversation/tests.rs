use std::sync::Arc;

use distkv_model::synth::write_tokenizer;
use distkv_node::text::ModelText;
use distkv_text::chat::ChatTemplate;
use distkv_text::structured_output::GrammarCompiler;
use distkv_text::tokenizer::Tokenizer;
use serde_json::json;

use super::*;

/// Shows everything.
const PLAIN: &str = "{% for m in messages %}[{{ m.role }}]{{ m.reasoning_content }}{{ m.content }}\
    {% for c in m.tool_calls %}({{ c.function.name }} {{ c.function.arguments | tojson }}){% endfor %}{% endfor %}";

/// Like the template of gpt-oss: one system message, one call per message, and either `thinking` or content with it.
const ONE_CALL: &str = "{% set ns = namespace(called=false) %}{% for m in messages %}\
    {% if m.tool_calls %}{% if m.thinking and m.content %}{{ raise_exception('both') }}{% endif %}\
    [call]{{ m.thinking }}{{ m.content }}{{ m.tool_calls[0].function.arguments | tojson }}{% set ns.called = true %}\
    {% elif m.role == 'tool' and not ns.called %}{{ raise_exception('no call') }}\
    {% elif m.role != 'system' or loop.first %}[{{ m.role }}]{{ m.content }}{% endif %}{% endfor %}";

/// Like Mistral's templates: alternating roles, short IDs, no empty answer, and reasoning as a part.
const ALTERNATING: &str = "{% set ns = namespace(user=true) %}{% for m in messages %}\
    {% if m.role == 'system' %}{% if not loop.first %}{{ raise_exception('late') }}{% endif %}\
    {% elif m.role != 'tool' and not m.tool_calls %}\
    {% if (m.role == 'user') != ns.user or not m.content %}{{ raise_exception('order') }}{% endif %}\
    {% set ns.user = not ns.user %}{% endif %}[{{ m.role }}]\
    {% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}{{ p.thinking }}{{ p.text }}{% endfor %}{% endif %}\
    {% for c in m.tool_calls %}{% if c.id | length != 9 %}{{ raise_exception('id') }}{% endif %}\
    {{ c.function.arguments | tojson }}{% endfor %}{% endfor %}";

/// Knows nothing but users and assistants.
const TWO_ROLES: &str =
    "{% for m in messages if m.role in ['user', 'assistant'] %}[{{ m.role }}]{{ m.content }}{% endfor %}";

fn model(template: &str) -> ModelText {
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), 260).unwrap();
    let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
    let compiler = Arc::new(GrammarCompiler::new(tokenizer.clone(), 260, vec![257]));
    ModelText::new(tokenizer, Some(ChatTemplate::new("test", template, Map::new()).unwrap()), compiler)
}

fn render(template: &str, request: Value) -> Result<String, ApiError> {
    render_with(&model(template), &request)
}

fn render_with(text: &ModelText, request: &Value) -> Result<String, ApiError> {
    let conversation =
        Conversation::read(&request.as_object().unwrap().clone().into(), text, RequestPolicy::default())?;
    Ok(conversation
        .prompt(text, Purpose::Count { context: 4096, salt: Default::default(), has_gone: &Default::default() })?
        .text)
}

fn prompt(template: &str, messages: &[Value]) -> String {
    render(template, json!({"messages": messages})).unwrap()
}

fn say(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

/// Calls with the arguments `{"n": n}`.
fn calls(numbers: &[u32]) -> Value {
    let call =
        |n| json!({"id": format!("call_{n}"), "function": {"name": "f", "arguments": json!({"n": n}).to_string()}});
    json!({"role": "assistant", "content": null, "tool_calls": numbers.iter().map(call).collect::<Value>()})
}

fn result(number: u32) -> Value {
    json!({"role": "tool", "tool_call_id": format!("call_{number}"), "content": format!("r{number}")})
}

#[test]
fn only_the_newest_user_message_is_refused_for_an_image() {
    let image = || json!([{"type": "text", "text": "See"}, {"type": "image_url", "image_url": {"url": "data:,"}}]);
    let shown = "See\n[image omitted: this model reads only text]";
    assert_eq!(prompt(PLAIN, &[say("user", image()), say("user", "b")]), format!("[user]{shown}[user]b"));
    assert_eq!(prompt(PLAIN, &[say("user", "a"), say("tool", image())]), format!("[user]a[tool]{shown}"));
    assert!(prompt(PLAIN, &[say("user", image()), calls(&[1]), result(1)]).contains(shown));
    for messages in [vec![say("user", image())], vec![say("user", image()), say("system", "later")]] {
        let error = render(PLAIN, json!({"messages": messages})).unwrap_err();
        assert_eq!((error.code, error.param.as_deref()), ("unsupported", Some("messages[0].content")));
    }
}

#[test]
fn parts_that_carry_text_are_read_whatever_their_type() {
    let text = json!([{"type": "text", "text": "body"}]);
    for (part, expected) in [
        (json!({"type": "document", "title": "T", "source": {"type": "text", "data": "body"}}), "T\nbody"),
        (json!({"type": "document", "source": {"type": "content", "content": text}}), "body"),
        (
            json!({"type": "document", "source": {"type": "base64", "media_type": "text/plain", "data": "Ym9keQ=="}}),
            "body",
        ),
        (json!({"type": "search_result", "title": "T", "source": "S", "content": text}), "T\nS\nbody"),
        (
            json!({"type": "input_file", "filename": "a.md", "file_data": "data:text/markdown;base64,Ym9keQ=="}),
            "a.md\nbody",
        ),
        (json!({"type": "compaction", "content": "body"}), "body"),
        (json!({"type": "not_invented_yet", "text": "body"}), "body"),
    ] {
        assert_eq!(prompt(PLAIN, &[say("user", json!([part]))]), format!("[user]{expected}"));
    }
    let hosted = json!({"type": "server_tool_use", "input": {"query": "q"}, "encrypted_content": "x"});
    let pdf =
        json!({"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": "AA=="}});
    assert_eq!(
        prompt(PLAIN, &[say("assistant", json!([hosted, pdf]))]),
        "[assistant]{\"type\":\"server_tool_use\",\"input\":{\"query\":\"q\"}}\n[document omitted: this model reads only text]"
    );
}

#[test]
fn any_arguments_of_an_earlier_call_become_an_object() {
    for (arguments, expected) in [
        (json!(""), "{}"),
        (Value::Null, "{}"),
        (json!("{\"a\": \"b"), r#"{"invalid_arguments": "{\"a\": \"b"}"#),
        (json!("[1]"), r#"{"invalid_arguments": [1]}"#),
        (json!("\"{\\\"a\\\": 1}\""), r#"{"a": 1}"#),
    ] {
        let mut message = calls(&[1]);
        message["tool_calls"][0]["function"]["arguments"] = arguments;
        assert_eq!(prompt(PLAIN, &[message]), format!("[assistant](f {expected})"));
    }
}

#[test]
fn a_later_system_message_reaches_the_model_in_its_place() {
    let [s1, s2, s3] = ["s1", "s2", "s3"].map(|text| say("developer", text));
    let messages = [s1, s2, say("user", "u1"), say("system", "late"), say("assistant", "a"), s3, say("user", "u2")];
    let late = "<system>\nlate\n</system>";
    let s3 = "<system>\ns3\n</system>";
    for (template, expected) in [
        (PLAIN, "[system]s1[system]s2[user]u1[system]late[assistant]a[system]s3[user]u2".to_owned()),
        (ONE_CALL, format!("[system]s1\n\ns2[user]u1\n\n{late}[assistant]a[user]{s3}[user]u2")),
        (ALTERNATING, format!("[system]s1\n\ns2[user]u1\n\n{late}[assistant]a[user]{s3}\n\nu2")),
        (TWO_ROLES, format!("[user]s1\n\ns2[user]u1\n\n{late}[assistant]a[user]{s3}[user]u2")),
    ] {
        assert_eq!(prompt(template, &messages), expected);
    }
}

#[test]
fn tool_calls_and_results_reach_the_model_whatever_the_template() {
    let messages = [say("user", "u"), calls(&[1, 2]), result(2), result(1), say("user", "next")];
    let hermes = |n| format!("<tool_call>\n{{\"name\":\"f\",\"arguments\":{{\"n\":{n}}}}}\n</tool_call>");
    let response = |n| format!("[user]<tool_response>\nr{n}\n</tool_response>");
    for (template, expected) in [
        (ONE_CALL, r#"[user]u[call]{"n": 1}[tool]r1[call]{"n": 2}[tool]r2[user]next"#.to_owned()),
        (ALTERNATING, r#"[user]u[assistant]{"n": 1}{"n": 2}[tool]r2[tool]r1[assistant]...[user]next"#.to_owned()),
        (TWO_ROLES, format!("[user]u[assistant]{}\n{}{}{}[user]next", hermes(1), hermes(2), response(2), response(1))),
    ] {
        assert_eq!(prompt(template, &messages), expected);
    }
    // Compaction can leave a result without its call, and a cut-off turn an empty answer.
    assert_eq!(prompt(ONE_CALL, &[result(1)]), response(1));
    let messages = [say("user", "a"), say("assistant", ""), say("user", "b"), say("assistant", "c")];
    let continued = render(ALTERNATING, json!({"messages": messages, "continue_final_message": true}));
    assert_eq!(continued.unwrap(), "[user]a\n\nb[assistant]c");
}

#[test]
fn templates_with_their_own_tool_convention_get_it() {
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    let request = json!({"tools": tools, "messages": [say("system", "s"), say("user", "u"), calls(&[1]), result(1)]});
    let phi = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% if m.tools %}<|tool|>{{ m.tools }}<|/tool|>{% endif %}{% endfor %}";
    assert_eq!(
        render(phi, request.clone()).unwrap(),
        r#"[system]s<|tool|>[{"name":"f"}]<|/tool|>[user]u[assistant]<|tool_call|>[{"name":"f","arguments":{"n":1}}]<|/tool_call|>[tool_response]r1"#
    );
    let glm = "[gMASK]{{ tools | length }}{% for m in messages if not m.role.startswith('tool') %}[{{ m.role }}]{{ m.metadata }}:{{ m.content }}{% endfor %}";
    assert_eq!(render(glm, request).unwrap(), r#"[gMASK]1[system]:s[user]:u[assistant]f:{"n":1}[observation]:r1"#);
}

#[test]
fn earlier_reasoning_reaches_templates_that_show_it() {
    let part = json!([{"type": "thinking", "thinking": "why"}, {"type": "text", "text": "so"}]);
    for (field, value) in [("reasoning_content", json!("why")), ("reasoning", json!("why")), ("content", part)] {
        let mut message = calls(&[1]);
        message["content"] = "so".into();
        message[field] = value;
        let messages = [say("user", "u"), message];
        assert_eq!(prompt(PLAIN, &messages), r#"[user]u[assistant]whyso(f {"n": 1})"#);
        assert_eq!(prompt(ONE_CALL, &messages), "[user]u[call]why\n\nso{\"n\": 1}");
        assert_eq!(prompt(ALTERNATING, &messages), r#"[user]u[assistant]whyso{"n": 1}"#);
        assert!(prompt(TWO_ROLES, &messages).starts_with("[user]u[assistant]so\n\n<tool_call>"));
    }
}

#[test]
fn the_billing_line_is_not_part_of_the_prompt() {
    let line = json!({"type": "text", "text": "x-anthropic-billing-header: cc_version=2.1.0.1a7;"});
    assert_eq!(prompt(PLAIN, &[say("system", json!([line, {"type": "text", "text": "s"}]))]), "[system]s");
}

#[test]
fn no_order_of_messages_is_refused_and_no_message_is_lost() {
    const KINDS: u32 = 6;
    const LENGTH: u32 = 4;
    let message = |kind: u32, n: u32| match kind {
        0 => say("system", format!("r{n}")),
        1 => say("user", format!("r{n}")),
        2 => say("assistant", format!("r{n}")),
        3 => say("assistant", ""),
        4 => calls(&[n + 1, n + 2]),
        _ => result(n),
    };
    for text in [ONE_CALL, ALTERNATING, TWO_ROLES].map(model) {
        for order in 0..KINDS.pow(LENGTH) {
            let messages: Vec<_> = (0..LENGTH).map(|n| message(order / KINDS.pow(n) % KINDS, n)).collect();
            let request = json!({"messages": messages});
            let prompt = render_with(&text, &request).unwrap_or_else(|error| panic!("{request}: {error:?}"));
            let is_shown = |message: &Value| prompt.contains(message["content"].as_str().unwrap_or_default());
            assert!(messages.iter().all(is_shown), "{request} gives {prompt}");
        }
    }
}

#[test]
fn deepseek_gets_arguments_as_text_and_tools_in_the_system_message() {
    let template = |condition: &str| {
        format!(
            "{{% for m in messages %}}[{{{{ m.role }}}}]{{{{ m.content or '' }}}}{{% for c in m.tool_calls if {condition} %}}\
             {{{{ '<｜tool▁calls▁begin｜>' + c.type + c.function.arguments }}}}{{% endfor %}}{{% endfor %}}"
        )
    };
    let mut calling = calls(&[1]);
    calling["content"] = "I look.".into();
    let messages = [say("system", "s"), say("user", "u"), calling, result(1)];
    let call = "<｜tool▁calls▁begin｜>function{\"n\": 1}[tool]r1";
    assert_eq!(prompt(&template("true"), &messages), format!("[system]s[user]u[assistant]I look.{call}"));
    let alone = prompt(&template("m.content is none"), &messages);
    assert_eq!(alone, format!("[system]s[user]u[assistant]I look.[assistant]{call}"));

    let tools = json!([{"type": "function", "function": {"name": "f", "description": "d", "parameters": {"a": 1}}}]);
    for (messages, start) in [(&messages[..2], "[system]s\n\n## Tools"), (&messages[1..2], "[system]## Tools")] {
        let shown = render(&template("true"), json!({"messages": messages, "tools": tools})).unwrap();
        assert!(
            shown.starts_with(start) && shown.contains("### f\nDescription: d\n\nParameters: {\"a\": 1}\n"),
            "{shown}"
        );
        assert!(shown.contains("<｜tool▁call▁begin｜>tool_name<｜tool▁sep｜>arguments<｜tool▁call▁end｜>"), "{shown}");
    }
}

#[test]
fn kimi_gets_call_ids_that_name_the_tool() {
    let template = "{# <|tool_calls_section_begin|> #}{% for m in messages %}[{{ m.tool_call_id }}]{{ m.content }}\
        {% for c in m.tool_calls %}({{ c.id }} {{ c.function.arguments.n or c.function.arguments }}){% endfor %}{% endfor %}";
    let messages = [say("user", "u"), calls(&[7, 8]), result(8), result(7), calls(&[7]), result(7)];
    let expected = "[]u[](functions.f:0 7)(functions.f:1 8)[functions.f:1]r8[functions.f:0]r7\
                    [](functions.f:2 7)[functions.f:2]r7";
    assert_eq!(prompt(template, &messages), expected);
    let without_calls = format!("{{# tool_declare<|im_middle|> #}}{TWO_ROLES}");
    assert!(prompt(&without_calls, &messages).contains("functions.f:2<|tool_call_argument_begin|>{\"n\": 7}"));
}

#[test]
fn deepseek_v4_gets_a_system_message_where_it_would_discard_a_developer_message() {
    let template = distkv_text::chat::built_in_template("deepseek_v4").unwrap();
    let messages = [say("developer", "d"), say("user", "u")];
    for (effort, expected) in
        [("none", "<｜User｜>d<｜User｜>u<｜Assistant｜></think>"), ("low", "d<｜User｜>u<｜Assistant｜><think>")]
    {
        let prompt = render(template, json!({"messages": messages, "reasoning_effort": effort})).unwrap();
        assert_eq!(prompt, format!("<｜begin▁of▁sentence｜>{expected}"));
    }
    assert_eq!(prompt(PLAIN, &messages), "[system]d[user]u");
    let messages = [say("system", "s"), say("developer", "d"), say("user", "u")];
    let prompt = render(template, json!({"messages": messages, "reasoning_effort": "low"})).unwrap();
    assert!(prompt.contains("s\n\nd<｜User｜>"), "{prompt}");
}

#[test]
fn a_continued_message_keeps_its_reasoning_in_every_field() {
    let template = "{% for m in messages %}[{{ m.role }}]{{ m.thinking }}|{{ m.content }}{% endfor %}";
    let messages = json!([{"role": "user", "content": "a"}, {"role": "assistant", "reasoning": "hm", "content": "So"}]);
    let request = json!({"messages": messages, "continue_final_message": true, "add_generation_prompt": false});
    assert_eq!(render(template, request).unwrap(), "[user]|a[assistant]hm|So");
}
