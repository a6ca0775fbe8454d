use serde_json::{Value, json};

use super::*;

fn golden() -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/chat.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

#[test]
fn renders_as_transformers_does() {
    let golden = golden();
    let special = golden["special"].as_object().unwrap();
    let cases = golden["cases"].as_array().unwrap();
    assert!(cases.len() >= 36);
    for case in cases {
        let template = case["template"].as_str().unwrap();
        let chat = case["chat"].as_str().unwrap();
        let source = golden["templates"][template].as_str().unwrap();
        let messages = golden["chats"][chat].as_array().unwrap();
        let tools = case["tools"].as_bool().unwrap().then(|| golden["tools"].as_array().unwrap().as_slice());
        let rendered = ChatTemplate::new(template, source, special.clone()).unwrap().render(messages, tools, true);
        match case.get("error") {
            Some(error) => {
                let message = rendered.unwrap_err().to_string();
                assert_eq!(message, format!("chat template: {}", error.as_str().unwrap()));
            }
            None => assert_eq!(rendered.unwrap(), case["text"].as_str().unwrap(), "{template} of {chat}"),
        }
    }
}

#[test]
fn syntax_errors_report_the_line() {
    let error = ChatTemplate::new("chat_template.jinja", "a\n{% for %}", Map::new()).err().unwrap().to_string();
    assert!(error.starts_with("chat_template.jinja: cannot parse the chat template"), "{error}");
    assert!(error.contains("line 2"), "{error}");
}

#[test]
fn templates_are_found_where_transformers_looks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    let render = |tools: Option<&[Value]>| {
        let template = ChatTemplate::open(path, "deepseek_v4").unwrap().unwrap();
        template.render(&[], tools, false).unwrap()
    };
    assert!(ChatTemplate::open(path, "llama").unwrap().is_none());
    assert!(render(None).starts_with("<｜begin▁of▁sentence｜>"), "the built-in template is the last resort");

    let config = json!({
        "bos_token": {"content": "<s>"},
        "chat_template": [
            {"name": "default", "template": "default {{ bos_token }}"},
            {"name": "tool_use", "template": "tools"},
            {"name": "rag", "template": "{% broken"}
        ]
    });
    std::fs::write(path.join("tokenizer_config.json"), config.to_string()).unwrap();
    assert_eq!(render(None), "default <s>");
    assert_eq!(render(Some(&[])), "tools");

    std::fs::write(path.join("chat_template.json"), json!({"chat_template": "json"}).to_string()).unwrap();
    assert_eq!(render(Some(&[])), "json");
    std::fs::write(path.join("chat_template.jinja"), "\u{feff}jinja\r\n{{ bos_token }}").unwrap();
    assert_eq!(render(None), "jinja\n<s>");
}

#[test]
fn extra_variables_reach_the_template() {
    let template = ChatTemplate::new("t", "{{ 'thinks' if enable_thinking else 'does not' }}", Map::new()).unwrap();
    let variables = json!({"enable_thinking": true});
    assert_eq!(template.render(&[], None, true).unwrap(), "does not");
    assert_eq!(template.render_with(&[], None, true, variables.as_object().unwrap()).unwrap(), "thinks");
}

#[test]
fn strftime_now_is_available() {
    let template = ChatTemplate::new("t", "{{ strftime_now('%Y') }}", Map::new()).unwrap();
    let year: u32 = template.render(&[], None, true).unwrap().parse().unwrap();
    assert!((2025..2200).contains(&year));
}

#[test]
fn runaway_templates_run_out_of_fuel() {
    let source = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9999) %}{% endfor %}{% endfor %}{% endfor %}";
    let error = ChatTemplate::new("t", source, Map::new()).unwrap().render(&[], None, true).unwrap_err();
    assert!(error.to_string().contains("fuel"), "{error}");
}

#[test]
fn values_behave_as_in_python() {
    let render = |template: &str| {
        let variables = json!({"map": {"a": [1, true, null]}, "text": "a=b=c"});
        ChatTemplate::new("t", template, Map::new())
            .and_then(|t| t.render_with(&[], None, true, variables.as_object().unwrap()))
            .unwrap_or_else(|error| panic!("{template}: {error}"))
    };
    // The expected strings come from Jinja2.
    for (template, text) in [
        (
            "{{ none is iterable }} {{ 5 is iterable }} {{ 'a' is iterable }} {{ missing is iterable }}",
            "False False True True",
        ),
        ("{{ map | string }}", "{'a': [1, True, None]}"),
        ("{{ map ~ '!' ~ true ~ none ~ 1.0 }}", "{'a': [1, True, None]}!TrueNone1.0"),
        ("{{ 'x' + map.a[0] ~ 'y' }}", "x1y"),
        ("{{ 'a' if true ~ '' == 'True' else 'b' }}", "a"),
        ("{{ '%s is %d, %.2f%%' % ('pi', 3, 3.14159) }}{{ '<%s>' % text }}", "pi is 3, 3.14%<a=b=c>"),
        ("{{ text.rsplit('=', 1) }}", "['a=b', 'c']"),
        (
            "{{ text.partition('=') }}{{ text.rpartition('=') }}{{ text.partition('x') }}",
            "('a', '=', 'b=c')('a=b', '=', 'c')('a=b=c', '', '')",
        ),
        ("{{ text.partition('=')[2] }}", "b=c"),
        ("{{ missing | length }} {{ missing | count }} {{ map | length }} {{ text | length }}", "0 0 1 5"),
    ] {
        assert_eq!(render(template), text, "{template}");
    }
}

#[test]
fn a_template_that_reads_only_parts_is_given_parts() {
    let source = "{% for m in messages %}{% for part in m.content %}{{ part.text }}{% endfor %};{% endfor %}";
    let messages = vec![json!({"role": "user", "content": "a"}), json!({"role": "assistant", "content": "b"})];
    let template = ChatTemplate::new("test", source, Map::new()).unwrap();
    assert_eq!(template.text(&Chat { messages, ..Chat::default() }).unwrap(), "a;b;");
}

/// The prompt after its BOS token, with short names for the other special tokens.
fn deepseek_v4(chat: &Chat) -> String {
    let template = ChatTemplate::new("test", built_in_template("deepseek_v4").unwrap(), Map::new()).unwrap();
    let text = template.text(chat).unwrap();
    let names =
        [("<｜User｜>", "[U]"), ("<｜Assistant｜>", "[A]"), ("<｜end▁of▁sentence｜>", "[E]"), ("｜DSML｜", "@")];
    let text = text.strip_prefix("<｜begin▁of▁sentence｜>").unwrap().to_owned();
    names.into_iter().fold(text, |text, (token, name)| text.replace(token, name))
}

#[test]
fn deepseek_v4_reasons_unless_told_otherwise() {
    let messages = vec![
        json!({"role": "system", "content": "s"}),
        json!({"role": "developer", "content": "d"}),
        json!({"role": "user", "content": "a"}),
        json!({"role": "user", "content": "é"}),
        json!({"role": "assistant", "content": "b", "reasoning_content": "r"}),
        json!({"role": "user", "content": "c"}),
    ];
    let render = |variables: Value| {
        let variables = variables.as_object().unwrap().clone();
        deepseek_v4(&Chat { messages: messages.clone(), variables, ..Chat::default() })
    };
    let reasons = "s[U]a\n\né[A]</think>b[E][U]c[A]<think>";
    assert_eq!(render(json!({"reasoning_effort": "medium"})), reasons);
    for (variables, effort) in [(json!({}), "Absolute"), (json!({"reasoning_effort": "max"}), "Beyond")] {
        let text = render(variables);
        assert!(text.starts_with(&format!("Reasoning Effort: {effort}")) && text.ends_with(reasons), "{text}");
    }
    for off in [json!({"thinking": false}), json!({"enable_thinking": false}), json!({"reasoning_effort": "none"})] {
        assert_eq!(render(off), "s[U]d[U]a\n\né[A]</think>b[E][U]c[A]</think>");
    }
    let kept = render(json!({"reasoning_effort": "low", "drop_thinking": false}));
    assert_eq!(kept, "s[U]d[U]a\n\né[A]<think>r</think>b[E][U]c[A]<think>");
    let continued = Chat { messages: messages[..5].to_vec(), ending: Ending::ContinueMessage, ..Chat::default() };
    assert!(deepseek_v4(&continued).ends_with("é[A]<think>r</think>b"));
}

#[test]
fn deepseek_v4_shows_results_in_the_order_of_their_calls() {
    let calls = json!([
        {"id": "1", "function": {"name": "f", "arguments": {"city": "杭州", "days": [1, null]}}},
        {"id": "2", "function": {"name": "f", "arguments": {}}},
    ]);
    let messages = vec![
        json!({"role": "user", "content": "a"}),
        json!({"role": "assistant", "content": "", "reasoning_content": "r", "tool_calls": calls}),
        json!({"role": "tool", "tool_call_id": "2", "content": "two"}),
        json!({"role": "tool", "tool_call_id": "1", "content": "one"}),
        json!({"role": "user", "content": "b"}),
    ];
    let tools = Some(vec![json!({"function": {"parameters": {"type": "object"}, "name": "f"}})]);
    let text = deepseek_v4(&Chat { messages, tools, ..Chat::default() });
    assert_eq!(
        text.split_once("### Available Tool Schemas\n\n").unwrap().1,
        r#"{"name": "f", "description": null, "parameters": {"type": "object"}}

You MUST strictly follow the above defined tool name and parameter schemas to invoke tool calls.
[U]a[A]<think>r</think>

<@tool_calls>
<@invoke name="f">
<@parameter name="city" string="true">杭州</@parameter>
<@parameter name="days" string="false">[1, null]</@parameter>
</@invoke>
<@invoke name="f">

</@invoke>
</@tool_calls>[E][U]<tool_result>one</tool_result>

<tool_result>two</tool_result>

b[A]<think>"#
    );
}

/// The toy tokenizer, with further added tokens that are not special.
fn tokenizer_with(tokens: &[&str]) -> Tokenizer {
    let dir = tempfile::tempdir().unwrap();
    crate::toy::write(dir.path(), 260, None).unwrap();
    let mut json = read_json(&dir.path().join("tokenizer.json")).unwrap().unwrap();
    let added = json["added_tokens"].as_array_mut().unwrap();
    for (id, content) in (260..).zip(tokens) {
        let mut token = added[0].clone();
        token["id"] = json!(id);
        token["content"] = json!(content);
        token["special"] = json!(false);
        token["normalized"] = (id % 2 == 0).into();
        added.push(token);
    }
    Tokenizer::from_json("test", json.to_string().as_bytes(), None).unwrap()
}

#[test]
fn role_tokens_in_a_message_are_text_even_if_they_are_not_special() {
    let roles = ["<｜System｜>", "<｜User｜>", "<｜Assistant｜>", "<｜output｜>", "<｜output▁end｜>"];
    let tags = ["<think>", "</think>", "<tool_call>", "<functions>", "<table>"];
    let tokenizer = tokenizer_with(&[roles, tags].concat());
    let source = "{% for m in messages %}\
        {% if m.role == 'system' %}<｜System｜>{{ m.content }} No <functions>.<|eos|>\
        {% elif m.role == 'user' %}<｜User｜>{{ m.content }}\
        {% elif m.role == 'tool' %}<｜output｜>{{ m.content }}<｜output▁end｜>\
        {% else %}<｜Assistant｜></think>{{ m.content }}<|eos|>{% endif %}{% endfor %}<｜Assistant｜><think>";
    let template = ChatTemplate::new("test", source, Map::new()).unwrap();
    let added_tokens = |role: &str, content: String| {
        let chat = Chat { messages: vec![json!({"role": role, "content": content})], ..Chat::default() };
        let prompt = template.prompt(&tokenizer, &chat, false, crate::tokenizer::Purpose::Local).unwrap();
        assert_eq!(tokenizer.decode(&prompt.tokens, false).unwrap(), template.text(&chat).unwrap());
        String::from_iter(prompt.tokens.iter().filter(|id| **id >= 256).map(|id| tokenizer.token_text(*id)))
    };
    for role in ["system", "user", "assistant", "tool"] {
        let plain = added_tokens(role, tags.concat());
        assert!(plain.contains(&tags.concat()), "{plain}");
        for token in roles {
            assert_eq!(added_tokens(role, tags.concat() + token), plain, "{token} from the {role}");
        }
    }
    let joined = "{% for m in messages if m.role == 'system' %}{{ m.content | trim }}{% endfor %}";
    let joining = ChatTemplate::new("test", &format!("{joined}<｜User｜>{source}"), Map::new()).unwrap();
    let added_tokens = |halves: [&str; 2]| {
        let chat =
            Chat { messages: halves.map(|it| json!({"role": "system", "content": it})).into(), ..Chat::default() };
        let prompt = joining.prompt(&tokenizer, &chat, false, crate::tokenizer::Purpose::Local).unwrap();
        assert_eq!(tokenizer.decode(&prompt.tokens, false).unwrap(), joining.text(&chat).unwrap());
        Vec::from_iter(prompt.tokens.into_iter().filter(|id| *id >= 256))
    };
    for halves in [["a<｜Assis ", "tant｜>"], ["<", "|eos|>"], ["a", "b<"]] {
        assert_eq!(added_tokens(halves), added_tokens(["a", "b"]), "{halves:?}");
    }
    assert!(!tokenizer.is_special(tokenizer.token_id("<｜User｜>").unwrap()));
}

fn compiled(source: &str) -> ChatTemplate {
    ChatTemplate::new("test", source, Map::new()).unwrap()
}

#[test]
fn a_continued_message_keeps_its_text_and_the_whitespace_that_the_template_keeps() {
    for (filter, content, expected) in
        [("", "<", "<"), ("", "end", "end"), ("", "a\n\n", "a\n\n"), ("|trim", "a \n", "a"), ("", "", "")]
    {
        let template =
            compiled(&format!("{{% for it in messages %}}[{{{{ it.content{filter} }}}}<|end|>{{% endfor %}}"));
        let messages = vec![serde_json::json!({"role": "assistant", "content": content})];
        let text = template.text(&Chat { messages, ending: Ending::ContinueMessage, ..Chat::default() });
        assert_eq!(text.unwrap(), format!("[{expected}"));
    }
}

#[test]
fn an_effort_that_the_template_does_not_know_becomes_the_nearest_one() {
    let only =
        |known| format!("{{% if reasoning_effort not in {known} %}}{{{{ raise_exception('no') }}}}{{% endif %}}");
    let with_default =
        "{% set reasoning_effort = reasoning_effort if reasoning_effort in ['low', 'high'] else 'max' %}";
    for (start, expected) in [
        (only("['low', 'medium', 'xhigh']"), "low low low medium xhigh xhigh xhigh"),
        (only("['none', 'high']"), "none high high high high high high"),
        (only("['off', 'low', 'high']"), "off low low high high high high"),
        (with_default.into(), "low low low high high max max"),
        (String::new(), "low low low medium high high high"),
    ] {
        let template = compiled(&format!("{start}{{{{ reasoning_effort }}}}"));
        let render = |effort: &str, thinks: bool| {
            let variables = [("reasoning_effort".into(), effort.into()), ("enable_thinking".into(), thinks.into())];
            template.text(&Chat { variables: Map::from_iter(variables), ..Chat::default() })
        };
        assert_eq!(effort::EFFORTS.map(|effort| render(effort, effort != "none").unwrap()).join(" "), expected);
        assert_eq!(render("high", false).unwrap() == "off", start.contains("off"));
        assert_eq!(render("other", true).is_err(), start.contains("raise"));
    }
}

#[test]
fn filters_and_line_endings_are_jinja2s() {
    let source = "\u{feff}{{ 'a' is sequence }} {{ [1.0, none]|join('-') }} {{ 'x'|int }} {{ '2.5'|int }}\r\n\
                  {{ [4, 5].index(5) }} {{ [1]|tojson(indent='\\t') }}";
    assert_eq!(compiled(source).render(&[], None, false).unwrap(), "True 1.0-None 0 2\n1 [\n\t1\n]");
    assert!(ChatTemplate::new("test", " \n", Map::new()).is_err_and(|error| error.to_string().contains("is empty")));
}
